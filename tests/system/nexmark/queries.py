"""Nexmark queries 0 to 22 as pipelines (SQL text), continuous queries (dictionaries), and chains of both.

Each stage writes to the topic with its name, except that an aggregate without a window keeps a table. Each query's ``answer`` is
the original from https://github.com/nexmark/nexmark, translated to DuckDB's SQL, with times in milliseconds.
"""

from __future__ import annotations

from typing import NamedTuple

from ayder.streams.spec import MAX_DURATION_MS

UNSUPPORTED = {
    4: "averages each auction's highest bid, so a higher bid must retract an earlier row",
    6: "averages each seller's last winning bids, which needs a ranking and retractions",
    9: "keeps each auction's highest bid, and the earliest in a tie, which needs a ranking",
    12: "uses processing time, so it has no answer to compare",
    19: "keeps each auction's top ten bids, which needs a ranking",
}


class Query(NamedTuple):
    stages: dict[str, str | dict]
    answer: str = ""
    """The one-off query. By default it is the only stage."""
    columns: str = "*"
    """Selects the answer's columns from the last stage's records."""


def grouped(topic, window, group_by, **measures):
    """Return a continuous query. Each measure is given as ``name="op field"``."""
    listed = [dict(zip(("op", "field"), measure.split(), strict=True)) | {"as": name} for name, measure in measures.items()]
    return {"source": {"topic": topic}, "window": window, "aggregate": {"group_by": group_by, "measures": listed}}


def joined(left, right, on, left_fields, right_fields, within_ms=MAX_DURATION_MS):
    """Return a continuous join. Where the original has no time limit, it has the longest one, which is ten years."""
    return {
        "left": {"topic": left},
        "right": {"topic": right},
        "on": {"left_keys": list(on), "right_keys": list(on.values())},
        "window": {"size_ms": within_ms},
        "emit": {"left_fields": left_fields.split(), "right_fields": right_fields.split()},
    }


TEN_SECONDS = {"type": "tumbling", "size_ms": 10_000}
RANKS = {"low": "price < 10000", "middle": "price >= 10000 and price < 1000000", "high": "price >= 1000000"}

_DAY = "strftime(epoch_ms(time), '%Y-%m-%d')"
_MINUTE = "strftime(epoch_ms(time), '%H:%M')"
_BID = "auction bidder price channel url time extra"
_AUCTION = "item description initial_bid reserve time expires seller category extra"
_RANKED = {
    "ranked": "select channel, auction, bidder, price, "
    + ", ".join(
        f"if({test}, 1, 0) as is_{rank}, if({test}, bidder, null) as {rank}_bidder, if({test}, auction, null) as {rank}_auction"
        for rank, test in RANKS.items()
    )
    + f", {_DAY} as day, {_MINUTE} as minute from bid"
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
    2: Query({"q2": "select auction, price from bid where auction % 123 = 0"}),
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
    5: Query(
        {
            "counts": grouped("bid", {"type": "hopping", "size_ms": 10_000, "slide_ms": 2000}, ["auction"]),
            "most": grouped("counts", {"type": "tumbling", "size_ms": 2000}, [], most="max count"),
            "q5": joined("counts", "most", {"window.end_ms": "window.end_ms", "count": "most"}, "group count", "", 0),
        },
        """with counts as (select auction, time // 2000 * 2000 - back as start, count(*) as n
                           from bid, range(0, 10000, 2000) t(back) group by all)
           select auction, n from counts qualify n = max(n) over (partition by start)""",
        '"left"."group".auction, "left".count',
    ),
    7: Query(
        {
            "highest": grouped("bid", TEN_SECONDS, [], top="max price"),
            "high_bids": joined("bid", "highest", {"price": "top"}, "auction price bidder time extra", "window", 10_000),
            "q7": 'select "left".* from high_bids where "right"."window".end_ms - "left".time between 0 and 10000',
        },
        """select auction, price, bidder, time, extra from bid
           join (select max(price) as top, time // 10000 * 10000 + 10000 as end_ms from bid group by end_ms) on price = top
           where time between end_ms - 10000 and end_ms""",
        "auction, price, bidder, time, extra",
    ),
    8: Query(
        {
            "new_people": grouped("person", TEN_SECONDS, ["id", "name"]),
            "new_sellers": grouped("auction", TEN_SECONDS, ["seller"]),
            "q8": joined("new_people", "new_sellers", {"group.id": "group.seller"}, "group window", "", 0),
        },
        """select distinct p.id, p.name, p.time // 10000 * 10000 from person p
           join auction a on p.id = a.seller and p.time // 10000 = a.time // 10000""",
        '"left"."group".id, "left"."group".name, "left"."window".start_ms',
    ),
    10: Query({"q10": f"select auction, bidder, price, time, extra, {_DAY} as day, {_MINUTE} as minute from bid"}),
    11: Query(
        {"q11": grouped("bid", {"type": "session", "gap_ms": 10_000}, ["bidder"])},
        """with gaps as (select *, time - lag(time) over (partition by bidder order by time) >= 10000 as is_new from bid),
                sessions as (select *, count(*) filter (is_new) over (partition by bidder order by time) as session from gaps)
           select bidder, count(*), min(time), max(time) + 10000 from sessions group by bidder, session""",
        '"group".bidder, count, "window".start_ms, "window".end_ms',
    ),
    13: Query({"q13": "select auction, bidder, price, time, value from bid join 'side_input.csv' on auction % 10000 = key"}),
    14: Query(
        {
            "q14": """select auction, bidder, 0.908 * price as price,
                             case when hour(epoch_ms(time)) between 8 and 18 then 'dayTime'
                                  when hour(epoch_ms(time)) not between 7 and 19 then 'nightTime'
                                  else 'otherTime' end as time_of_day,
                             time, extra,
                             length(extra) - length(replace(extra, 'c', '')) as c_count
                      from bid where 0.908 * price > 1000000 and 0.908 * price < 50000000"""
        }
    ),
    15: Query(
        _RANKED | {"q15": grouped("ranked", None, ["day"], **_STATISTICS)},
        f"select {_DAY}, count(*), {_STATISTICS_SQL} from bid group by 1",
        f'"group".day, count, {", ".join(_STATISTICS)}',
    ),
    16: Query(
        _RANKED | {"q16": grouped("ranked", None, ["channel", "day"], minute="max minute", **_STATISTICS)},
        f"select channel, {_DAY}, max({_MINUTE}), count(*), {_STATISTICS_SQL} from bid group by 1, 2",
        f'"group".channel, "group".day, minute, count, {", ".join(_STATISTICS)}',
    ),
    17: Query(
        _RANKED
        | {
            "q17": grouped(
                "ranked",
                None,
                ["auction", "day"],
                **_RANK_COUNTS,
                least="min price",
                most="max price",
                mean="avg price",
                total="sum price",
            )
        },
        f"""select auction, {_DAY}, count(*), {_RANK_COUNTS_SQL}, min(price), max(price), avg(price), sum(price)
            from bid group by 1, 2""",
        f'"group".auction, "group".day, count, {", ".join(_RANK_COUNTS)}, least, most, mean, total',
    ),
    18: Query(
        {"q18": grouped("bid", None, ["bidder", "auction"], **{field: f"last {field}" for field in _BID.split()})},
        # The original allows any bid of a tie. ``rowid`` picks the one that was sent last.
        "from bid qualify row_number() over (partition by bidder, auction order by time desc, rowid desc) = 1",
        ", ".join(_BID.split()),
    ),
    20: Query(
        {
            "category_10": "from auction where category = 10",
            "q20": joined("bid", "category_10", {"auction": "id"}, _BID, _AUCTION),
        },
        "select bid.*, auction.* exclude (id) from bid join auction on auction = id where category = 10",
        '"left".*, "right".*',
    ),
    21: Query(
        {
            "q21": """select auction, bidder, price, channel,
                             coalesce((list_position(['apple', 'google', 'facebook', 'baidu'], lower(channel)) - 1)::varchar,
                                      regexp_extract_all(url, '(&|^)channel_id=([^&]*)', 2)[1]) as channel_id
                      from bid where channel_id is not null"""
        }
    ),
    22: Query(
        {
            "q22": """select auction, bidder, price, channel, parts[4] as dir1, parts[5] as dir2, parts[6] as dir3
                      from (select *, split(url, '/') as parts from bid)"""
        }
    ),
}
