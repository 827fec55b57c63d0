"""The fields that a pipeline's statement does not use have no effect on the types that it learns."""

import pytest
from msgspec.json import encode

from ayder.client.sql import column_types
from ayder.client.sql.column_types import ColumnTypes

UNUSED_NAMES = {
    "none": [],
    "several": ["x", "y"],
    "too many to remember": ["w", "x", "y", "z"],
    "long": ["x" * 200],
    "illegal in SQL": ["x\0"],
}


@pytest.mark.parametrize("case", UNUSED_NAMES)
def test_only_needed_fields_count_towards_the_limits(monkeypatch, case):
    monkeypatch.setattr(column_types, "MAX_COLUMNS", 3)
    monkeypatch.setattr(column_types, "_MAX_UNUSED_FIELDS", 3)
    monkeypatch.setattr(column_types, "_MAX_TYPES_BYTES", 200)
    sample = [dict.fromkeys(UNUSED_NAMES[case], 1), {"a": 1}, {"b": 1, "c": 1, "d": 1}, {"a": 0.5}]

    types = ColumnTypes({}, needed={"a", "b", "c", "d"}).learned(list(map(encode, sample)), fixed={})

    assert types.fields == {"a": "double", "b": "int64", "c": "int64"}
