"""Missing values, dates and numbers in CSV columns, as people and their tools write them."""

from __future__ import annotations

import json

import pytest

from ayder.formats.csv_rows import csv_objects


def read(name, cells, decimals=None, **options):
    warnings = []
    text = "".join(f"{cell};x\n" for cell in [name, *cells])
    rows = csv_objects(text.encode(), 100, decimals, warn=warnings.append, **options)
    return [json.loads(row)[name] for row in rows], " ".join(warnings)


def test_numbers_as_people_write_them():
    assert read("p", [".097", "-.5", "+1.5", "\u22123", "1.5e3"]) == ([0.097, -0.5, 1.5, -3, 1500], "")
    assert read("p", [",097", "-,5"]) == ([0.097, -0.5], "")
    assert read("p", ["+4930123", "+1.2025550100", ".x", "..5"]) == (["+4930123", "+1.2025550100", ".x", "..5"], "")


@pytest.mark.parametrize("marker", ["NA", "#N/A", "NULL", "nan", "\\N", "-", "."])
def test_a_marker_among_numbers_or_booleans_gets_a_warning_or_becomes_null(marker):
    for cell, kept, converted in (("9", 9, 9), ("TRUE", "TRUE", True)):
        values, warning = read("x1", [cell, marker])
        assert values == [kept, marker]
        assert repr(marker) in warning and "missing=null" in warning
        assert read("x1", [cell, marker], drops_markers=True) == ([converted, None], "")
    assert read("country", ["DE", marker], drops_markers=True) == (["DE", marker], "")
    assert read("mass", ["9", marker], "json") == ([9, marker], "")


def test_informal_numbers_never_make_a_file_ambiguous():
    assert read("p", ["12,50", ".22", "+1.5", "1.5e3"])[0] == [12.5, ".22", "+1.5", "1.5e3"]
    assert read("p", ["+1.250", "7"])[0] == ["+1.250", 7]
    assert read("p", [".5", ",5"])[0] == [".5", ",5"]


def test_numbers_among_text_get_a_warning():
    values, warning = read("mass", ["9", "NA", "12 kg"])
    assert values == [9, "NA", "12 kg"]
    assert "'12 kg'" in warning
    assert "'$9.50'" in read("price", ["$9.50", "$100"])[1]


@pytest.mark.parametrize(
    ("name", "is_date"), [("OrderDate", True), ("created_at", True), ("salary", False), ("population", False)]
)
def test_date_serials_get_a_warning(name, is_date):
    values, warning = read(name, ["46082", "46083.5"])
    assert values == [46082, 46083.5]
    assert ("46082 is 2026-03-01" in warning) == is_date
    assert read(name, ["46082", "3"])[1] == ""
