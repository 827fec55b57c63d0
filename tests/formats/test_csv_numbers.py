"""Numbers in CSV files: prices as an English, a German, a French and a Swiss spreadsheet saves them."""

from __future__ import annotations

import json
from decimal import Decimal

import pytest

from ayder.formats.csv_numbers import Decimals
from ayder.formats.csv_rows import csv_objects


def prices(text: str, decimals: Decimals | None = None) -> list[object]:
    return [json.loads(row, parse_float=Decimal)["price"] for row in csv_objects(text.encode(), 100, decimals)]


@pytest.mark.parametrize(
    "text",
    [
        'item,price\ntea,12.50\nsofa,"1,250.00"\nhouse,"1,250,000"\ncup,-3\n',
        "item;price\ntea;12,50\nsofa;1.250,00\nhouse;1.250.000\ncup;-3\n",
        "item\tprice\ntea\t12,50\nsofa\t1\u202f250,00\nhouse\t1\u00a0250\u00a0000\ncup\t-3\n",
        'item,price\ntea,"12,50"\nsofa,"1.250,00"\nhouse,"1.250.000"\ncup,-3\n',
        "item;price\ntea;12.50\nsofa;1'250.00\nhouse;1\u2019250\u2019000\ncup;-3\n",
    ],
    ids=["English", "German", "French", "German with commas", "Swiss"],
)
def test_the_decimal_separator_is_detected(text: str) -> None:
    assert prices(text) == [Decimal("12.50"), 1250, 1250000, -3]


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("item;price\ntea;3\nsofa;1.250\n", 3),
        ("item;price\nsofa;1,250\n", 2),
        ('item,price\nsofa,"1,250"\n', 2),
        ("release;price\n2.5;3\n2.6;12,50\n", 3),
    ],
)
def test_an_ambiguous_number_is_rejected_unless_the_separator_is_given(text: str, line: int) -> None:
    with pytest.raises(ValueError, match=rf"^line {line}: 'price' is .* decimal=comma or decimal=point"):
        prices(text)


def test_an_explicit_decimal_format_overrides_detection() -> None:
    text = "item;price\na;1.250\nb;1,250\n"
    assert prices(text, "comma") == [1250, Decimal("1.250")]
    assert prices(text, "point") == [Decimal("1.250"), 1250]
    assert prices(text, "json") == ["1.250", "1,250"]
    assert prices(text + "c;7.25\n", "comma") == ["1.250", "1,250", "7.25"]


@pytest.mark.sampled
@pytest.mark.parametrize("cell", ["007", "192.168.100.200", "01.03.2026", "7e10", "1E5", "+49", "12 345", "12,50 €", "1.", "٣"])
def test_cells_that_only_resemble_numbers_stay_strings(cell: str) -> None:
    assert prices(f"price;n\n{cell};1,5\n") == [cell]


def test_exponents_as_programs_write_them() -> None:
    assert prices("price\n1e-05\n1.5E+16\n") == [Decimal("0.00001"), 15 * 10**15]
    assert prices("price;n\n1,5E-05;1\n") == [Decimal("0.000015")]
