"""The value table: every value of every type, in every format, after every change, through every way out of a topic.

A *cell* is named like ``avro_binary-renamed-export-long-max-old``: its format and change (``topics.py``), its way (``ways.py``),
its type and value (``field_types.py``), and whether the record was written before the change or after it.

A cell must equal its reference value (``runner.py``), unless a row of ``DIFFERENCES`` gives it another outcome.
The manual lists those rows.
"""

import enum
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import NamedTuple

from tests.system.values.topics import CHANGES, FORMATS, JSON_CHANGES


class Outcome(enum.Enum):
    EQUAL = "Equal"
    REJECTED = "Rejected when produced"
    ERROR = "Error"
    """The record is not returned, and an error says so."""
    WARNING = "Warning"
    """The value differs, and a warning names its field."""
    CHANGED = "Changed, without a warning"
    """The value differs or is missing, and nothing says so."""


class Cell(NamedTuple):
    format: str
    change: str
    way: str
    type: str
    value: str
    age: str

    def __str__(self):
        return "-".join(self)


HISTORIES = [
    (name, change)
    for name in FORMATS
    for change in (JSON_CHANGES if name == "json" else CHANGES)
    if change != "incompatible" or name.startswith("avro")
]
"""Each pair of a format and a change has one topic."""


@dataclass(frozen=True)
class Difference:
    """A row of the manual's table."""

    records: str
    reader: str
    outcome: Outcome
    cells: tuple[str, ...]
    """Patterns of the form ``FORMAT CHANGE WAY TYPE.VALUE AGE``. Each part is a list of alternatives, with wildcards."""

    def covers(self, cell):
        names = (cell.format, cell.change, cell.way, f"{cell.type}.{cell.value}", cell.age)
        return any(all(map(_matches, names, pattern.split())) for pattern in self.cells)


def _matches(name, alternatives):
    return any(fnmatchcase(name, pattern) for pattern in alternatives.split(","))


REJECTED, ERROR, WARNING = Outcome.REJECTED, Outcome.ERROR, Outcome.WARNING
_UNTYPED = "other_language,schema_removed"
"""The changes after which SQL infers the types of the old records' fields."""
_LONG_AVRO_DECIMALS = "decimal38.m*,record.extreme"
_LONG_JSON_NUMBERS = "huge.digits,decimal.digits,decimal.odd,decimal.range,variant.digits"
_NANOSECONDS = "timestamp_ns.fraction,timestamp_ns.m*,timestamp.fraction"

DIFFERENCES = (
    Difference(
        "An Avro time after the year 9999",
        "Any",
        REJECTED,
        ("avro* * * timestamp_ms.out_of_range *",),
    ),
    Difference(
        "The same, stored before the topic had a schema",
        "Any",
        ERROR,
        ("avro* first_schema * timestamp_ms.out_of_range old",),
    ),
    Difference(
        "A value that a new version changes, as from `long` to `double`, or a Protobuf 0 whose field becomes `optional`",
        "Any; the warning comes [at registration](#warnings-about-a-change)",
        WARNING,
        (
            "avro* retyped * int.m*,long.m*,long.odd,string.*,bytes.*,enum.last old",
            "proto* retyped * bool.*,int32.min,int64.*,uint32.*,uint64.max,sint64.m*,fixed??.max,string.*,bytes.*,enum.* old",
            "proto* widened * int64.zero old",
        ),
    ),
    Difference(
        "Protobuf bytes that are not UTF-8, in a field that becomes a `string`",
        "Any",
        ERROR,
        ("proto* retyped * bytes.high old",),
    ),
    Difference(
        "A record of another schema, or one that the current version cannot read",
        "`/encode`, or a pipeline or continuous query whose output has the current version",
        ERROR,
        (
            "* other_language encode,typed_* * old",
            "proto_json* field_removed,retyped encode,typed_* * old",
            "proto_json field_removed typed_query * new",  # the query has failed before it reads them
            "avro*,proto_binary_framed retyped typed_query * old",
            "avro* retyped encode,typed_pipeline bytes.all old",
            "avro* incompatible encode,typed_pipeline * old",
            "avro* incompatible typed_query * *",
        ),
    ),
    Difference(
        "A time with nanoseconds",
        "`ayder sql`, or a pipeline's subquery",
        WARNING,
        (f"* * sql,subquery_pipeline {_NANOSECONDS} *",),
    ),
    Difference(
        "A number that a `DOUBLE` rounds, unless the current schema makes it a decimal of up to 38 digits",
        "`ayder sql`",
        WARNING,
        (
            "avro* * sql decimal50.m* *",
            f"avro* {_UNTYPED} sql {_LONG_AVRO_DECIMALS} old",
            f"json * sql {_LONG_JSON_NUMBERS} *",
        ),
    ),
    Difference(
        "Such a number, NaN, an infinity, or a number or boolean in a text column",
        "A pipeline's [subquery](sql-rules.md#exact-values)",
        ERROR,
        (
            "* * subquery_pipeline decimal50.m*,*.nan,*infinity,union.boolean,union.long,enum.unnamed *",
            f"avro* {_UNTYPED} subquery_pipeline {_LONG_AVRO_DECIMALS} old",
            f"json * subquery_pipeline {_LONG_JSON_NUMBERS} *",
            "proto* retyped subquery_pipeline * old",  # the enum has lost a name, so every record has a number there
        ),
    ),
    Difference(
        'The string `"NaN"` among the numbers of a plain JSON field',
        "`ayder sql`, which takes it for the number",
        Outcome.CHANGED,
        ("avro_json schema_removed sql array.nan old",),
    ),
    Difference(
        "A value that does not fit its [column's type](sql-rules.md#column-types), unless the current schema describes it",
        "A pipeline",
        ERROR,
        (
            "json * *pipeline variant.array,variant.digits,variant.string *",
            "json other_language *pipeline huge.digits,int128.min,int128.uint64 old",
            f"proto* {_UNTYPED},renamed *pipeline struct.mixed,uint64.max,fixed64.max,map.keys old",
            "proto_json* retyped pipeline * old",
        ),
    ),
    Difference(
        "A value that the new topic's setting rejects, cannot decode or would misread",
        "A copy through `ayder consume \\| ayder produce`",
        ERROR,
        (
            "* encoding_switched,framing_switched,other_language,schema_removed copy * *",
            "avro_binary field_added,reordered,widened copy * *",
            "avro* incompatible copy * *",
            "avro_binary,*_json field_removed,renamed copy * *",
            "*_binary,*_json retyped copy * *",
            "avro_binary,*_framed version_moved,other_schema copy * *",
            "proto_binary other_schema copy * *",
            "avro_binary*,avro_json_framed first_schema copy * *",
        ),
    ),
)


def difference_for(result):
    """Return the row that allows a cell's outcome, if there is one."""
    return next((row for row in DIFFERENCES if row.outcome is result.outcome and row.covers(result.cell)), None)
