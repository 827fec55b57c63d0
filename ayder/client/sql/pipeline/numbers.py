"""Finds the long numbers that the statement of a SQL pipeline has rounded, and restores those that came from ``_value``.

A *pipeline* runs a SQL statement on the records of a topic, and writes the resulting rows to another topic. The column
``_value`` has the JSON text of a record. A *long* number has more digits than a double can hold.

DuckDB's JSON functions read every fraction as a double, so ``_value ->> 'amount'`` rounds 1234567890123.1234567891. They leave
strings alone. A record with such a number is therefore run a second time with the number in quotes, and the results are compared:

========================  =========================  ==============================  =========================
Expression                First result               Second result                   Written
========================  =========================  ==============================  =========================
``_value -> 'amount'``    ``1234567890123.1235``     ``"1234567890123.1234567891"``  the number, exact
``_value ->> 'amount'``   ``"1234567890123.1235"``   ``"1234567890123.1234567891"``  the second
``(…)::double``           ``1234567890123.1235``     ``1234567890123.1235``          the first
``'$' || (…)``            ``"$1234567890123.1235"``  ``"$1234567890123.12345…"``     the first, with a warning
========================  =========================  ==============================  =========================

SQL also rounds a long integer that shares a column with a ``DOUBLE``, as in ``coalesce(id, 0.5::double)``. The functions at the
end of the file detect that, so that the pipeline can warn.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator
from decimal import Decimal
from typing import Any, Final

import msgspec

from ayder.client.sql.inexact_values import Loss, Row, loss_of_number
from ayder.client.sql.value_types import REJECTED

MAX_EXACT_INTEGER: Final = 1 << 53
"""A double holds every integer up to this one."""
_TOKEN: Final = re.compile(rb'"(?:[^"\\]|\\.)*"|(?P<number>-?[0-9][-+.0-9eE]*)')
"""Matches a JSON string or number. Strings are matched only so that the digits in them are skipped."""
_MAY_BE_LONG: Final = re.compile(rb"[0-9][0-9.]{15}|[0-9][eE]")
_UNSIGNED_NUMBER: Final = re.compile(r"[0-9]+(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
_decode = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
_encode = msgspec.json.Encoder().encode


class QuotedNumbers:
    """A record's JSON with quotes around the numbers that DuckDB's JSON functions would round.

    If ``numbers`` is not empty, the caller runs the statement again on ``value``, and passes both results to ``restore``.
    """

    def __init__(self, value: bytes) -> None:
        self.numbers = set[str]()
        """The quoted numbers, without their signs."""
        self.value = value
        if _MAY_BE_LONG.search(value):
            self.value = _TOKEN.sub(self._quoted, value)
        self._has_lost_digits = False
        """Whether ``restore`` has met a rounded number that it could not replace."""

    def _quoted(self, token: re.Match[bytes]) -> bytes:
        """Return a token in quotes, and add it to ``numbers``, if it is a number that would be rounded."""
        text = token["number"]
        if text is None or not _MAY_BE_LONG.search(text) or not _would_be_rounded(text):
            return token[0]
        self.numbers.add(text.decode().lstrip("-"))
        return b'"%b"' % text

    def restore(self, rows: list[Row], second_rows: list[Row]) -> bool:
        """Put the exact numbers from the second run into ``rows``. Return ``False`` if a rounded number may remain."""
        if len(rows) != len(second_rows):
            return False
        for row, second in zip(rows, second_rows, strict=True):
            if row.key and second.key:
                # A key need not be UTF-8. Latin-1 converts any bytes to text and back.
                key = self._merged(row.key.decode("latin-1"), second.key.decode("latin-1"))
                row.key = key.encode("latin-1")
            if row.value != second.value:
                try:
                    row.value = _encode(self._merged(_decode(row.value), _decode(second.value)))
                except REJECTED:
                    return False
        return not self._has_lost_digits

    def _merged(self, first: Any, second: Any) -> Any:
        """Return a value of the first run, with each rounded number replaced by the exact one from the second run."""
        if isinstance(first, dict) and isinstance(second, dict):
            return {name: self._merged(item, second.get(name)) for name, item in first.items()}
        if isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
            return list(map(self._merged, first, second))

        first_text = _text_of(first)
        second_text = _text_of(second)
        if first_text == second_text:
            return first
        is_quoted_number = second_text.lstrip("-") in self.numbers
        if is_quoted_number and _are_close(first_text, second_text):
            if isinstance(first, str):
                return second_text
            return msgspec.Raw(second_text)  # a JSON number with exactly these digits

        # The results differ in another way. The statement may have built a longer text from the number, or computed with it.
        only_in_second = set(_UNSIGNED_NUMBER.findall(second_text)) - set(_UNSIGNED_NUMBER.findall(first_text))
        if only_in_second & self.numbers or _are_close(first_text, second_text):
            self._has_lost_digits = True
        return first


def _would_be_rounded(number: bytes) -> bool:
    """Return whether DuckDB's JSON functions would change the value of a JSON number."""
    if number.lstrip(b"-").isdigit():  # they keep integers exact
        return False
    try:
        loss = loss_of_number("double", Decimal(number.decode()))
    except ArithmeticError:  # the exponent is too large even for a Decimal
        return True
    # A change of notation is harmless: 0.10000000000000001 is just another way to print the double 0.1.
    return loss not in (None, Loss.NOTATION)


def _text_of(value: Any) -> str:
    return value if isinstance(value, str) else _encode(value).decode()


def _are_close(first: str, second: str) -> bool:
    try:
        return math.isclose(float(first), float(second), rel_tol=1e-14)
    except ValueError:
        return False


def rounded_to_double(row: bytes, numbers: Collection[Decimal]) -> Iterator[Decimal]:
    """Yield those of the input's ``numbers`` that appear rounded in an output row.

    For example, 9007199254740993 is yielded if the row has 9007199254740992.0, unless that is also one of ``numbers``.
    """
    exact = set(numbers)
    by_double = {float(number): number for number in numbers}
    for text in _fractions_in(row):
        if float(text) in by_double and Decimal(text.decode()) not in exact:
            yield by_double[float(text)]


def has_huge_double(row: bytes) -> bool:
    """Return whether a row has a double that may be a rounded integer."""
    # A rounded integer is written with ".0" or with an exponent. A number this large with other decimals is a ``DECIMAL``.
    doubles = [text for text in _fractions_in(row) if text.endswith(b".0") or b"e" in text.lower()]
    return any(abs(float(text)) >= MAX_EXACT_INTEGER for text in doubles)


def _fractions_in(row: bytes) -> list[bytes]:
    """Return the JSON numbers that have a point or an exponent."""
    numbers = filter(None, _TOKEN.findall(row))  # for a string, the group ``number`` is empty
    return [number for number in numbers if not number.lstrip(b"-").isdigit()]
