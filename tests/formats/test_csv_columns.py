"""Missing values, dates and numbers in CSV columns, as people and their tools write them."""

from __future__ import annotations

import json

import pytest

from ayder.formats.csv_rows import csv_objects


def read(name, cells, decimals=None):
    warnings = []
    text = "".join(f"{cell};x\n" for cell in [name, *cells])
    rows = csv_objects(text.encode(), 100, decimals, warn=warnings.append)
    return [json.loads(row)[name] for row in rows], " ".join(warnings)


def test_numbers_as_people_write_them():
    assert read("p", [".097", "-.5", "+1.5", "\u22123", "1.5e3"]) == ([0.097, -0.5, 1.5, -3, 1500], "")
    assert read("p", [",097", "-,5"]) == ([0.097, -0.5], "")
    assert read("p", ["+4930123", "+1.2025550100", ".x", "..5"]) == (["+4930123", "+1.2025550100", ".x", "..5"], "")


@pytest.mark.parametrize("marker", ["NA", "#N/A", "NULL", "nan", "\\N", "-", "."])
def test_a_marker_among_numbers_or_booleans_is_null(marker):
    values, warning = read("mass", ["9", marker, "100.5"])
    assert values == [9, None, 100.5]
    assert repr(marker) in warning
    assert read("ok", ["TRUE", marker])[0] == [True, None]
    assert read("country", ["DE", marker]) == (["DE", marker], "")
    assert read("mass", ["9", marker], "json") == ([9, marker], "")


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
