"""The Nexmark queries as pipelines (SQL text), continuous queries (dictionaries), and chains of both.

Each stage writes to the topic with its name. Each query has a one-off form, whose answer DuckDB computes from the same events.

Three queries are missing. Query 6 averages each seller's last ten auctions and query 19 keeps each auction's top ten bids, which
need a ranking. Query 12 uses processing time, so it has no answer to compare.
"""

from __future__ import annotations

from typing import NamedTuple

HOUR_MS = 3_600_000
"""Longer than the auctions take, so that a join within this time finds every pair."""


class Query(NamedTuple):
    stages: dict[str, str | dict]
    answer: str = ""
    """The one-off query. By default it is the only stage."""
    columns: str = "*"
    """Selects the answer's columns from the last stage's records."""


def grouped(topic, window, group_by, **measures):
    """Return a continuous query. Each measure is given as ``name="op field"``."""
    listed = [dict(zip(("op", "field"), measure.split(), strict=True)) | {"as": name} for name, measure in measures.items()]
    window = {**window, "allowed_lateness_ms": HOUR_MS}
    return {"source": {"topic": topic}, "window": window, "aggregate": {"group_by": group_by, "measures": listed}}


def joined(left, right, on, left_fields, right_fields):
    return {
        "left": {"topic": left},
        "right": {"topic": right},
        "on": {"left_keys": list(on), "right_keys": list(on.values())},
        "window": {"size_ms": HOUR_MS, "allowed_lateness_ms": HOUR_MS},
        "emit": {"left_fields": left_fields.split(), "right_fields": right_fields.split()},
    }


TEN_SECONDS = {"type": "tumbling", "size_ms": 10_000}
DAY = {"type": "day"}
UNTIL_QUIET = {"type": "session", "gap_ms": HOUR_MS}
RANKS = {"low": "price < 10000", "middle": "price >= 10000 and price < 1000000", "high": "price >= 1000000"}

_WITH_WINDOW = "select *, time // 10000 * 10000 as start from {}"
_VALID_BIDS = "from auction a join bid b on a.id = b.auction and b.time between a.time and a.expires"
_WINNING_PRICES = {
    "auction_bids": joined("auction", "bid", {"id": "auction"}, "id category time expires", "bidder price time"),
    "valid_bids": """select l.id, l.category, r.bidder, r.price from (select "left" as l, "right" as r from auction_bids)
                     where r.time between l.time and l.expires""",
    "winning_prices": grouped("valid_bids", UNTIL_QUIET, ["id", "category"], final="max price"),
}
_RANKED = {
    "ranked": "select channel, auction, bidder, price, "
    + ", ".join(
        f"if({test}, 1, 0) as is_{rank}, if({test}, bidder, null) as {rank}_bidder, if({test}, auction, null) as {rank}_auction"
        for rank, test in RANKS.items()
    )
    + ", strftime(epoch_ms(time), '%Hh%M') as minute from bid"
}
_RANK_COUNTS = {f"{rank}_bids": f"sum is_{rank}" for rank in RANKS}
_STATISTICS = _RANK_COUNTS | {
    f"{prefix}{field}s": f"distinct {prefix}{field}"
    for prefix in ("", *(f"{rank}_" for rank in RANKS))
    for field in ("bidder", "auction")
}
_RANK_COUNTS_SQL = ", ".join(f"count(*) filter ({test})" for test in RANKS.values())
_STATISTICS_SQL = _RANK_COUNTS_SQL + "".join(
    f", count(distinct {field}) filter ({test})" for test in ("true", *RANKS.values()) for field in ("bidder", "auction")
)

QUERIES = {
    0: Query({"q0": "select auction, bidder, price, time, extra from bid"}),
    1: Query({"q1": "select auction, bidder, 0.908 * price as price, time, extra from bid"}),
    2: Query({"q2": "select auction, price from bid where auction % 3 = 0"}),
    3: Query(
        {
            "sellers": joined("auction", "person", {"seller": "id"}, "id category", "name city state"),
            "q3": """select "right".*, "left".id from sellers
                     where "left".category = 10 and "right".state in ('OR', 'ID', 'CA')""",
        },
        """select p.name, p.city, p.state, a.id from auction a join person p on a.seller = p.id
           where a.category = 10 and p.state in ('OR', 'ID', 'CA')""",
        "name, city, state, id",
    ),
    4: Query(
        _WINNING_PRICES | {"q4": grouped("winning_prices", DAY, ["group.category"], average="avg final")},
        f"""select category, avg(final)
            from (select a.id, a.category, max(b.price) as final {_VALID_BIDS} group by all) group by 1""",
        '"group"."group.category", average',
    ),
    5: Query(
        {
            "counts": grouped("bid", {"type": "hopping", "size_ms": 10_000, "slide_ms": 2000}, ["auction"]),
            "most": grouped("counts", UNTIL_QUIET, ["window.start_ms"], most="max count"),
            "most_flat": 'select "group"."window.start_ms" as start, most, start as _timestamp from most',
            "q5": joined("counts", "most_flat", {"window.start_ms": "start", "count": "most"}, "group count", "start"),
        },
        """with counts as (select auction, time // 2000 * 2000 - back as start, count(*) as n
                           from bid, range(0, 10000, 2000) t(back) group by all)
           select auction, n, start from counts qualify n = max(n) over (partition by start)""",
        '"left"."group".auction, "left".count, "right".start',
    ),
    7: Query(
        {
            "window_bids": _WITH_WINDOW.format("bid"),
            "highest": grouped("bid", TEN_SECONDS, [], top="max price"),
            "q7": joined("window_bids", "highest", {"start": "window.start_ms", "price": "top"}, "auction price bidder", ""),
        },
        "select auction, price, bidder from bid qualify price = max(price) over (partition by time // 10000)",
        '"left".auction, "left".price, "left".bidder',
    ),
    8: Query(
        {
            "new_people": _WITH_WINDOW.format("person"),
            "new_sellers": grouped("auction", TEN_SECONDS, ["seller"]),
            "q8": joined("new_people", "new_sellers", {"id": "group.seller", "start": "window.start_ms"}, "id name start", ""),
        },
        """select distinct p.id, p.name, p.time // 10000 * 10000 from person p
           join auction a on p.id = a.seller and p.time // 10000 = a.time // 10000""",
        '"left".id, "left".name, "left".start',
    ),
    9: Query(
        _WINNING_PRICES
        | {
            "finals": 'select "group".id, final, "window".start_ms as _timestamp from winning_prices',
            "q9": joined("valid_bids", "finals", {"id": "id", "price": "final"}, "id bidder price", ""),
        },
        f"select a.id, b.bidder, b.price {_VALID_BIDS} qualify row_number() over (partition by a.id order by price desc) = 1",
        '"left".id, "left".bidder, "left".price',
    ),
    10: Query({"q10": "select auction, price, strftime(epoch_ms(time), 'day %Y-%m-%d, minute %H:%M') as directory from bid"}),
    11: Query(
        {"q11": grouped("bid", {"type": "session", "gap_ms": 2000}, ["bidder"])},
        """with gaps as (select *, time - lag(time) over (partition by bidder order by time) >= 2000 as is_new from bid),
                sessions as (select *, count(*) filter (is_new) over (partition by bidder order by time) as session from gaps)
           select bidder, count(*), min(time), max(time) + 2000 from sessions group by bidder, session""",
        '"group".bidder, count, "window".start_ms, "window".end_ms',
    ),
    13: Query({"q13": "select auction, bidder, price, value from bid join 'side_input.csv' on auction % 10 = key"}),
    14: Query(
        {
            "q14": """select auction, bidder, 0.908 * price as price,
                             case when hour(epoch_ms(time)) between 8 and 18 then 'day' else 'night' end as time_of_day,
                             length(extra) - length(replace(extra, 'c', '')) as c_count
                      from bid where 0.908 * price > 1000000 and 0.908 * price < 50000000"""
        }
    ),
    15: Query(
        _RANKED | {"q15": grouped("ranked", DAY, [], **_STATISTICS)},
        f"select count(*), {_STATISTICS_SQL} from bid group by time // 86400000",
        f"count, {', '.join(_STATISTICS)}",
    ),
    16: Query(
        _RANKED | {"q16": grouped("ranked", DAY, ["channel"], minute="max minute", **_STATISTICS)},
        f"""select channel, max(strftime(epoch_ms(time), '%Hh%M')), count(*), {_STATISTICS_SQL}
            from bid group by channel, time // 86400000""",
        f'"group".channel, minute, count, {", ".join(_STATISTICS)}',
    ),
    17: Query(
        _RANKED
        | {
            "q17": grouped(
                "ranked",
                DAY,
                ["auction"],
                **_RANK_COUNTS,
                least="min price",
                most="max price",
                mean="avg price",
                total="sum price",
            )
        },
        f"""select auction, count(*), {_RANK_COUNTS_SQL}, min(price), max(price), avg(price), sum(price)
            from bid group by auction, time // 86400000""",
        f'"group".auction, count, {", ".join(_RANK_COUNTS)}, least, most, mean, total',
    ),
    18: Query(
        {"q18": grouped("bid", UNTIL_QUIET, ["bidder", "auction"], price="last price", time="last time")},
        """select bidder, auction, price, time from bid
           qualify row_number() over (partition by bidder, auction order by time desc) = 1""",
        '"group".bidder, "group".auction, price, time',
    ),
    20: Query(
        {
            "category_10": "from auction where category = 10",
            "q20": joined("bid", "category_10", {"auction": "id"}, "auction bidder price", "item seller"),
        },
        "select auction, bidder, price, item, seller from bid join auction on auction = id where category = 10",
        '"left".auction, "left".bidder, "left".price, "right".item, "right".seller',
    ),
    21: Query(
        {
            "q21": """select auction, price, channel,
                             coalesce(list_position(['apple', 'google', 'facebook', 'baidu'], lower(channel)) - 1,
                                      try_cast(regexp_extract(url, '&channel_id=([^&]*)', 1) as int)) as channel_id
                      from bid where channel_id is not null"""
        }
    ),
    22: Query(
        {
            "q22": """select auction, parts[4] as dir1, parts[5] as dir2, parts[6] as dir3
                      from (select *, split(url, '/') as parts from bid)"""
        }
    ),
}
