"""Generates the people, auctions and bids of an online auction, in the shape of the Nexmark benchmark.

The events are chosen to expose a query that only approximates the original: prices and times have ties, times fall on window
boundaries and are out of order by up to Nexmark's four seconds, which the default lateness covers, and auctions continue across
midnight and gaps of several hours.

Times are milliseconds. A few *closing* events follow days apart. They move the watermark of every stage in a chain past the real
events, so no result depends on the clock.
"""

from __future__ import annotations

import random
from typing import NamedTuple

DAY_MS = 86_400_000
HOUR_MS = 3_600_000
_DISORDER_MS = 4000
START_MS = 20_500 * DAY_MS - 12_000
CLOSING_MS = START_MS + 2 * DAY_MS
"""Results from this time on come from closing events."""
CLOSING_DAYS = 5
PARTITIONS = 2
_CLOSING_ID = 10**9
_ID_STEP = 41
"""Makes every third auction id a multiple of 123, which query 2 selects."""
_PRICES = (100, 9999, 10_000, 999_999, 1_000_000, 2_345_678, 60_000_000)
_CHANNELS = ("Apple", "Google", "Facebook", "Baidu", "channel-7", "channel-8")


class Event(NamedTuple):
    topic: str
    partition: int
    value: dict


def _person(draw, number, time_ms):
    state = draw.choice(["OR", "ID", "CA", "WA", "AZ"])
    return {"id": number, "name": f"person {number}", "city": f"city {number % 7}", "state": state, "time": time_ms}


def _auction(draw, number, seller, time_ms):
    return {
        "id": number, "item": f"item {number}", "description": "used", "initial_bid": 50, "reserve": draw.choice(_PRICES),
        "time": time_ms, "expires": time_ms + draw.choice([5000, 9 * HOUR_MS]), "seller": seller,
        "category": draw.randrange(10, 13), "extra": "x",
    }  # fmt: skip


def _bid(draw, auction, bidder, time_ms):
    query = draw.choice(["", f"&channel_id={draw.randrange(100)}"])
    url = f"https://example.com/{'/'.join(draw.choices(['toys', 'art', 'old', 'new'], k=3))}/item.htm?query=1{query}"
    price = draw.choice(_PRICES)
    extra = "".join(draw.choices("abc", k=5))
    channel = draw.choice(_CHANNELS)
    return {"auction": auction, "bidder": bidder, "price": price, "channel": channel, "url": url, "time": time_ms, "extra": extra}


def events(count, seed=1):
    """Return ``count`` events. Bids favour recent auctions and people, and are partitioned by auction."""
    draw, people, auctions, generated = random.Random(seed), 0, 0, []
    for number in range(count):
        time_ms = START_MS + 5 * number // count * 7 * HOUR_MS + number // 2 * 1000 - draw.randrange(0, _DISORDER_MS + 1, 1000)
        if number % 20 == 0:
            people += 1
            topic, value = "person", _person(draw, people, time_ms)
        elif number % 20 in (1, 8, 15):
            auctions += 1
            topic, value = "auction", _auction(draw, auctions * _ID_STEP, draw.randint(max(1, people - 3), people), time_ms)
        else:
            auction, bidder = draw.randint(max(1, auctions - 9), auctions), draw.randint(max(1, people - 30), people)
            topic, value = "bid", _bid(draw, auction * _ID_STEP, bidder, time_ms)
        generated.append(Event(topic, value.get("auction", draw.randrange(PARTITIONS)) % PARTITIONS, value))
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
