"""Undoes what SQL has changed in the values that a pipeline passes on, or reports it.

=================================================  =======================  ===========================================
Change                                             Found by                 Outcome
=================================================  =======================  ===========================================
a column's type cannot hold a value                ``pipeline_values.py``   restored, a warning, or the record fails
a JSON function rounds a number in ``_value``      ``pipeline_numbers.py``  restored, or a warning
a long number shares a column with a ``DOUBLE``    ``pipeline_numbers.py``  a warning
a nested object gains nulls                        ``pipeline_objects.py``  restored, or a warning
=================================================  =======================  ===========================================

Values from a reference topic cannot be restored, because a row does not say which of its records it was joined with.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Hashable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

import duckdb
import msgspec

from ayder.client.errors import Invalid
from ayder.client.sql.pipeline_lineage import Lineage
from ayder.client.sql.pipeline_numbers import MAX_EXACT_INTEGER, QuotedNumbers, has_huge_double, rounded_to_double
from ayder.client.sql.pipeline_objects import AddedNulls
from ayder.client.sql.pipeline_types import ColumnTypes, Fields, Misfit, undeclared
from ayder.client.sql.pipeline_values import Inexact, Inspection, Loss, Row, encode_exactly, field_of, to_inspect
from ayder.client.sql.topic_copy import TopicCopy
from ayder.client.sql.value_types import quoted

_LOST: Final = {Loss.LAST_DIGITS: "last digits", Loss.NANOSECONDS: "nanoseconds"}
_VALUE_ROUNDS: Final = "JSON functions round the long numbers in _value of topic %r; select the field and declare its type"
_SHARES_DOUBLE: Final = "field %r of topic %r is rounded where it shares a column with a DOUBLE; cast both to DECIMAL or VARCHAR"
_MERGES_NULLS: Final = "json_merge_patch may remove the fields that an object lacks; to avoid that, declare its type as JSON"
_ADDS_NULLS: Final = "objects in column %r may gain a null for each field that they lack; to avoid that, declare them as JSON"
_decode_row = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode

logger = logging.getLogger("ayder.client")


class Warnings:
    """Logs each warning of a pipeline once."""

    def __init__(self) -> None:
        self._logged = set[Hashable]()

    def log(self, message: str, *arguments: Hashable, reason: str = "") -> None:
        """Log a warning, unless one with the same ``reason``, or else the same message and arguments, has been logged."""
        key = reason or (message, arguments)
        if key not in self._logged:
            self._logged.add(key)
            logger.warning(message, *arguments)


class Reference:
    """The values in a reference topic that SQL may change. Raises ``Invalid`` if a record cannot be checked."""

    def __init__(self, connection: duckdb.DuckDBPyConnection, copy: TopicCopy) -> None:
        self.name = copy.name
        self.fields = copy.known_fields
        self.inexact = set[Inexact]()
        self.long_integers = set[tuple[str, ...]]()
        """The path of each field with an integer that a ``DOUBLE`` would round."""
        self.has_rounded_value = False
        """Whether the statement reads ``_value``, and that has numbers which JSON functions would round."""
        if "json" not in copy.parts:
            return

        types = ColumnTypes(undeclared(self.fields), None)
        table = quoted(f"json of {copy.name}")
        rows = connection.execute(f"SELECT encode(json) FROM {table} WHERE json IS NOT NULL")  # noqa: S608
        while values := [value for (value,) in rows.fetchmany(10_000)]:
            for index in to_inspect(types, values):
                self._inspect(types.fields, values[index])
                if "_value" in copy.metadata and QuotedNumbers(values[index]).numbers:
                    self.has_rounded_value = True

    def _inspect(self, fields: Fields, value: bytes) -> None:
        try:
            inspection = Inspection(fields, value)
        except Misfit as misfit:
            text = f"a record of topic {self.name!r} cannot be checked for values that SQL would change: {misfit}"
            raise Invalid(text, code="invalid_sql") from None
        self.inexact |= inspection.inexact
        self.long_integers.update(path for path, number in inspection.long_numbers if abs(number) > MAX_EXACT_INTEGER)


class Repairs:
    """Repairs the rows of one statement in place, for one set of column types."""

    def __init__(self, source: str, fields: Fields, lineage: Lineage, added_nulls: AddedNulls, warnings: Warnings) -> None:
        self._source = source
        self._fields = fields
        self._lineage = lineage
        self._added_nulls = added_nulls
        self._warnings = warnings
        self._long_reference_fields: list[tuple[str, str]] = []
        """The name and topic of each reference field that is passed on and has long integers."""

    def check_statement(self, references: Sequence[Reference]) -> None:
        """Warn of the changes that do not depend on the source's records. Raises ``Invalid`` if one is too serious."""
        for reference in references:
            if changed := self._check_passed_on(reference.inexact, reference.name, reference.fields):
                text = f"in topic {reference.name!r}, {_would_change(changed)}; omit the field, or cast it to accept that"
                raise Invalid(text, code="invalid_sql")
            if reference.has_rounded_value:
                self._warnings.log(_VALUE_ROUNDS, reference.name)
            for path in sorted(reference.long_integers):
                if self._lineage.passes_on(path, is_source=False):
                    self._long_reference_fields.append((field_of(path, reference.fields), reference.name))
        if self._added_nulls.may_be_merged:
            self._warnings.log(_MERGES_NULLS)

    def restore_from_value(self, rows: list[Row], numbers: QuotedNumbers, second_rows: list[Row]) -> None:
        """Put back the digits that JSON functions have dropped from one record's ``_value``."""
        if not numbers.restore(rows, second_rows):
            self._warnings.log(_VALUE_ROUNDS, self._source)

    def remove_added_nulls(self, rows: list[Row], values: list[bytes]) -> None:
        """``values`` are the JSON objects of the batch's records, or empty for undecodable ones."""
        if not self._added_nulls.has_objects:
            return
        suspects = [row for row in rows if self._added_nulls.may_be_in(row.value)]
        for index, its_rows in by_record(suspects).items():
            cleaned, uncertain_columns = self._added_nulls.remove([row.value for row in its_rows], values[index] or b"{}")
            for row, value in zip(its_rows, cleaned, strict=True):
                row.value = value
            for column in uncertain_columns:
                self._warnings.log(_ADDS_NULLS, column)

    def restore_inexact_values(self, rows: list[Row], inspections: dict[int, Inspection]) -> dict[int, Misfit]:
        """Put inexact values back into the columns that copy them. Return the records of which another value would change."""
        if self._long_reference_fields and any(has_huge_double(row.value) for row in rows):
            self._warnings.log(_SHARES_DOUBLE, *self._long_reference_fields[0])

        misfits = {}
        for index, its_rows in by_record([row for row in rows if row.record in inspections]).items():
            record = inspections[index]
            if changed := self._check_passed_on(record.inexact, self._source, self._fields):
                advice = "declare its type as DECIMAL or VARCHAR, or cast it to accept the change"
                misfits[index] = Misfit(f"{_would_change(changed)} ({advice})")
                continue
            self._warn_of_shared_columns(its_rows, record)
            if record.inexact:
                for row in its_rows:
                    self._restore_copies(row, record)
        return misfits

    def _warn_of_shared_columns(self, rows: list[Row], record: Inspection) -> None:
        """Warn if ``union all``, ``coalesce`` or the like has turned an exact number into a ``DOUBLE``."""
        paths = {number: path for path, number in record.long_numbers if self._lineage.passes_on(path)}
        if paths:
            for number in rounded_to_double(b"".join(row.value for row in rows), paths):
                self._warnings.log(_SHARES_DOUBLE, field_of(paths[number], self._fields), self._source)

    def _restore_copies(self, row: Row, record: Inspection) -> None:
        columns: dict[str, Any] = _decode_row(row.value)
        originals = {value.path[0]: record.document[value.path[0]] for value in record.inexact}
        for column, field in self._lineage.copied.items():
            if field in originals and column in columns:
                columns[column] = originals[field]
            elif field in originals and column.lower() == "_key":
                row.key = encode_exactly(originals[field]).strip(b'"')
        row.value = encode_exactly(columns)

    def _check_passed_on(self, inexact: Collection[Inexact], topic: str, fields: Fields) -> Inexact | None:
        """Return a value that is passed on but must not be converted. If there is none, warn of those that lose precision."""
        passed = sorted(value for value in inexact if self._lineage.passes_on(value.path, is_source=topic == self._source))
        for value in passed:
            if value.loss is Loss.VALUE:
                return value

        advice = "; to keep them, declare its type as VARCHAR" if topic == self._source else ""
        for value in passed:
            if value.loss in _LOST:
                message = "field %r of topic %r loses its %s as %s%s"
                self._warnings.log(message, field_of(value.path, fields), topic, _LOST[value.loss], value.sql_type, advice)
        return None


def by_record(rows: list[Row]) -> dict[int, list[Row]]:
    """Group rows, which are in the order of their records, by the index of their record."""
    return {index: list(group) for index, group in groupby(rows, attrgetter("record"))}


def _would_change(value: Inexact) -> str:
    return f"field {'.'.join(value.path)!r} has a value that the type {value.sql_type} would change"
