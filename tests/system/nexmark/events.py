"""Generates the people, auctions and bids of an online auction, in the shape of the Nexmark benchmark.

Times are milliseconds. The auctions take a few minutes, and a few *closing* events follow days apart. They move the watermark
of every stage in a chain past the real events, so no result depends on the clock.
"""

from __future__ import annotations

import random
from typing import NamedTuple

DAY_MS = 86_400_000
START_MS = 20_500 * DAY_MS
CLOSING_MS = START_MS + 2 * DAY_MS
"""Results from this time on come from closing events."""
CLOSING_DAYS = 5
PARTITIONS = 2
_CLOSING_ID = 10**9
_CHANNELS = ("Apple", "Google", "Facebook", "Baidu", "channel-7", "channel-8")


class Event(NamedTuple):
    topic: str
    partition: int
    value: dict


def _person(draw, number, time_ms):
    state = draw.choice(["OR", "ID", "CA", "WA", "AZ"])
    return {"id": number, "name": f"person {number}", "city": f"city {number % 7}", "state": state, "time": time_ms}


def _auction(draw, number, seller, time_ms):
    expires, category = time_ms + draw.randrange(5_000, 60_000), draw.randrange(10, 13)
    return {"id": number, "item": f"item {number}", "seller": seller, "category": category, "time": time_ms, "expires": expires}


def _bid(draw, auction, bidder, time_ms):
    query = draw.choice(["", f"&channel_id={draw.randrange(100)}"])
    url = f"https://example.com/{'/'.join(draw.choices(['toys', 'art', 'old', 'new'], k=3))}/item.htm?query=1{query}"
    # The last digits differ between bids, so that one bid is the highest.
    price = round(10 ** draw.uniform(0, 4)) * 4000 + time_ms // 50 % 4000
    extra = "".join(draw.choices("abc", k=5))
    channel = draw.choice(_CHANNELS)
    return {"auction": auction, "bidder": bidder, "price": price, "channel": channel, "url": url, "time": time_ms, "extra": extra}


def events(count, seed=1):
    """Return ``count`` events in time order. Bids favour recent auctions and people."""
    draw, people, auctions, generated = random.Random(seed), 0, 0, []
    for number in range(count):
        time_ms = START_MS + 150 * number + draw.randrange(1, 50)
        if number % 20 == 0:
            people += 1
            topic, value = "person", _person(draw, people, time_ms)
        elif number % 20 in (1, 8, 15):
            auctions += 1
            topic, value = "auction", _auction(draw, auctions, draw.randint(max(1, people - 3), people), time_ms)
        else:
            auction, bidder = draw.randint(max(1, auctions - 9), auctions), draw.randint(max(1, people - 30), people)
            topic, value = "bid", _bid(draw, auction, bidder, time_ms)
        generated.append(Event(topic, draw.randrange(PARTITIONS), value))
    return generated


def closing_events(day):
    """Return events that pass every query's filters and joins, for each partition, on one of the ``CLOSING_DAYS``."""
    draw, generated = random.Random(0), []
    for partition in range(PARTITIONS):
        time_ms, identity = CLOSING_MS + (1 + 2 * day) * DAY_MS + partition, _CLOSING_ID + day * PARTITIONS + partition
        generated += [
            Event("person", partition, _person(draw, identity, time_ms) | {"state": "OR"}),
            Event("auction", partition, _auction(draw, identity, identity, time_ms) | {"category": 10}),
            Event("bid", partition, _bid(draw, identity, identity, time_ms)),
        ]
    return generated
