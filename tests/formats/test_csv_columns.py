"""Missing values, dates and numbers in CSV columns, as people and their tools write them."""

from __future__ import annotations

import itertools
import json
import random
import re

import pytest

from ayder.formats import csv_columns, csv_numbers, csv_rows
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
def test_a_marker_among_numbers_or_booleans_becomes_null(marker):
    for cell, kept, converted in (("9", 9, 9), ("TRUE", "TRUE", True)):
        assert read("x1", [cell, marker], missing="text") == ([kept, marker], "")
        assert read("x1", [cell, marker]) == ([converted, None], "")
    assert read("country", ["DE", marker]) == (["DE", marker], "")
    assert read("mass", ["9", marker], "json") == ([9, None], "")


def test_informal_numbers_never_make_a_file_ambiguous():
    assert read("p", ["12,50", ".22", "+1.5", "1.5e3"])[0] == ["12,50", ".22", "+1.5", "1.5e3"]
    assert read("p", ["+1.250", "7"])[0] == ["+1.250", "7"]
    assert read("p", [".5", ",5"])[0] == [".5", ",5"]


def test_numbers_among_text_get_a_warning():
    values, warning = read("mass", ["9", "NA", "12 kg"])
    assert values == ["9", "NA", "12 kg"]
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


def in_format(cell, number_format):
    """Respell a cell that is written with a decimal point."""
    return cell if number_format == "point" else cell.translate(str.maketrans(",.", ".,"))


@pytest.mark.sampled
@pytest.mark.parametrize("number_format", ["point", "comma"])
@pytest.mark.parametrize("sign", ["", "-", "\u2212"])
@pytest.mark.parametrize("fraction", ["", ".5"])
def test_numbers_of_every_length_are_read_in_a_given_format(number_format, sign, fraction):
    for digits in range(1, 31):
        for whole in (int("9" * digits), 2 * 10 ** (digits - 1)):
            cell = in_format(f"{sign}{whole:,}{fraction}", number_format)
            if cell == "200.000.000.000":  # also an IP address
                continue
            expected = json.loads(f"{'-' if sign else ''}{whole}{fraction}")
            assert read("n", [cell], number_format) == ([expected], ""), cell


@pytest.mark.parametrize("number_format", ["point", "comma"])
def test_a_long_number_needs_a_shorter_one_if_the_format_is_detected(number_format):
    short, long = (in_format(cell, number_format) for cell in ("931,800,000.5", "1,234,567,890"))
    assert read("n", [short, long]) == ([931_800_000.5, 1_234_567_890], "")
    assert read("n", [long, "NA", short]) == ([1_234_567_890, None, 931_800_000.5], "")
    assert read("n", [long, short, "12 kg"])[0] == [long, short, "12 kg"]

    for others in ([], ["7"]):
        values, warning = read("n", [long, *others])
        assert values == [long, *others]
        assert f"decimal={number_format}" in warning
    assert read("n", [long], "json") == ([long], "")


@pytest.mark.parametrize("decimals", [None, "point", "comma"])
def test_ip_addresses_stay_text(decimals):
    addresses = ["192.168.100.200", "10.255.255.255", "192.168.001.001", "10.0.0.1"]
    assert read("ip", addresses, decimals) == (addresses, "")


def test_a_number_that_resembles_an_ip_address_is_read_among_other_numbers():
    assert read("n", ["1.200.100.100", "5"], "comma") == ([1_200_100_100, 5], "")
    assert read("n", ["1.200.100.100", "1.234.567.890"], "comma") == ([1_200_100_100, 1_234_567_890], "")


@pytest.mark.parametrize("cell", ["12,34,567", "-1,23,45,678.50", "+1,234,567", "+1,234.50"])
def test_other_groupings_stay_text_with_a_warning(cell):
    values, warning = read("n", [cell], "point")
    assert values == [cell]
    assert repr(cell) in warning


@pytest.mark.parametrize("cell", ["1,2,3,4", "1,234,567,89", "0,123,456,789", "1,234.567,890", "1" + ",000" * 20])
def test_cells_that_only_resemble_long_numbers_stay_text(cell):
    assert read("n", [cell], "point") == ([cell], "")


@pytest.mark.sampled
@pytest.mark.parametrize("code", ["V58.61", "E11", "007"])
@pytest.mark.parametrize(("cell", "decimals"), [("414.10", None), ("414.100", "point"), ("414,10", "comma"), ("-1", None)])
def test_a_number_among_codes_stays_text_in_every_order(code, cell, decimals):
    for cells in itertools.permutations([code, cell, "414", "038.9"]):
        assert read("code", cells, decimals)[0] == list(cells)


@pytest.mark.parametrize("code", ["414.10", "414,10", "414.100"])
def test_a_column_of_text_says_nothing_about_the_decimal_separator(code):
    table = f"code;price\n{code};%s\nV45.81;3\n"
    for price in ("12,50", "12.50"):
        assert json.loads(next(csv_objects((table % price).encode(), 9))) == {"code": code, "price": 12.5}
    with pytest.raises(ValueError, match=r"'price' is 1\.250"):
        csv_objects((table % "1.250").encode(), 9)


@pytest.mark.parametrize("table", ['a,b\n"2,3",1', 'a,b\n"101,102",1.5', 'a;b\n"2,3";1', "a;b\n101,102;1.5", "a\tb\n2,3\t1"])
def test_a_number_that_could_be_a_list_is_rejected(table):
    with pytest.raises(ValueError, match=r"line 2: 'a' .* number or a list"):
        csv_objects(table.encode(), 9)
    assert "," in json.loads(next(csv_objects(table.encode(), 9, "json")))["a"]


NUMBERS = ["1", "45000", "-3", "1.5", "-2.25", "1.250", "0.1234", "1e+5", "1.5e3", "+1.5", ".5", "1'000", "\u22121", " 2 "]
WITH_COMMAS = ['"1,5"', '"1.250,00"', '"1,234,567,890"']
OTHER_CELLS = ["", "007", "-0", "true", "FALSE", "A12", "some words", "2026-01-01", "$5", "10.100.100.100"]


def random_file(chance, cells):
    delimiter = chance.choice(",;")
    pools = [chance.sample(cells, chance.randint(1, 3)) for _ in range(3)]
    rows = [["a", "date", "c"], *([chance.choice(pool) for pool in pools] for _ in range(8))]
    return "\n".join(map(delimiter.join, rows)).encode()


def outcome(data, decimals, **options):
    warnings = []
    try:
        return list(csv_objects(data, 99, decimals, warn=warnings.append, **options)), warnings
    except ValueError as error:
        return [], [str(error)]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(20))
def test_skipping_uninformative_cells_changes_no_record_warning_or_error(seed, monkeypatch):
    chance = random.Random(seed)
    for _ in range(30):
        data = random_file(chance, [*NUMBERS, *WITH_COMMAS, *OTHER_CELLS, "NA"])
        decimals = chance.choice([None, None, *csv_numbers.DECIMALS])
        options = {"missing": chance.choice([None, "text"]), "kinds": chance.choice([None, {"a": "number"}, {"a": "date"}])}
        with monkeypatch.context() as patched:
            patched.setattr(csv_rows, "_BLOCK_ROWS", chance.randint(1, 3))
            fast = outcome(data, decimals, **options)
        with monkeypatch.context() as patched:
            patched.setattr(csv_columns.Column, "_informative", lambda _column, cells: cells)
            patched.setattr(csv_columns.Column, "possible_clues", lambda _column, cells: cells)
            patched.setattr(csv_numbers, "PLAIN_FRACTION", re.compile("(?!)"))
            assert fast == outcome(data, decimals, **options), data


@pytest.mark.sampled
@pytest.mark.parametrize("decimals", [None, *csv_numbers.DECIMALS])
@pytest.mark.parametrize("seed", range(5))
def test_a_column_with_any_text_is_text_as_it_was_written(seed, decimals):
    chance = random.Random(seed)
    for _ in range(40):
        cells = chance.choices([*NUMBERS, *NUMBERS, *WITH_COMMAS, *OTHER_CELLS], k=3)
        rows, _ = outcome("".join(f"{cell};x\n" for cell in ["a", *cells]).encode(), decimals)
        values = [json.loads(row)["a"] for row in rows]
        if any(isinstance(value, str) for value in values):
            assert values == [cell.strip('" ') or None for cell in cells]


def test_a_number_that_is_not_json_makes_its_column_text_in_the_json_format():
    assert read("version", ["1.10", "+1.5"], "json")[0] == ["1.10", "+1.5"]
