"""Undoes the changes that SQL makes to values on their way through a pipeline, or reports them.

A pipeline runs an SQL statement on each batch of records from a topic, its *source*. A value is *inexact* if its column's type
cannot hold it, such as a time ``at`` with nanoseconds. What happens then depends on the statement (``lineage.py``):

* ``select at from events`` *copies* the field: an output column is exactly that field. Its nanoseconds are put back.
* ``select coalesce(at, sent) from events`` only *passes it on*: it may reach the output, but not as a copy. Its nanoseconds are
  lost, with a warning. If such a value would lose more than precision, the record fails, and a ``Misfit`` says why.

=================================================  =======================  ===========================================
Change                                             Found by                 Outcome
=================================================  =======================  ===========================================
a column's type cannot hold a value                ``inexact_values.py``    restored, a warning, or the record fails
a JSON function rounds a number in ``_value``      ``numbers.py``           restored, or a warning
a long number shares a column with a ``DOUBLE``    ``numbers.py``           a warning
a nested object gains nulls                        ``objects.py``           restored, or a warning
a time is written in UTC, or in another notation   ``times.py``             a warning
=================================================  =======================  ===========================================

``Repairs`` handles the values of the source. Any other topic or KV table in the statement is a ``Reference``. Its values cannot
be restored, because an output row does not say what it was joined with.

A ``Path`` names a nested field, as in ``("user", "id")``. An ``Inspection`` lists the inexact values of one record.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Hashable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

import duckdb
import msgspec

from ayder.client.errors import Invalid
from ayder.client.sql.column_types import ColumnTypes, Fields, Misfit, mixed_as_string
from ayder.client.sql.inexact_values import Inexact, Inspection, Loss, Row, encode_exactly, field_of, to_inspect
from ayder.client.sql.pipeline.lineage import Lineage
from ayder.client.sql.pipeline.numbers import MAX_EXACT_INTEGER, QuotedNumbers, has_huge_double, rounded_to_double
from ayder.client.sql.pipeline.objects import AddedNulls
from ayder.client.sql.pipeline.times import Path, rewritten_times, time_paths, type_that_keeps_text
from ayder.client.sql.topic_copy import TopicCopy
from ayder.client.sql.value_types import quoted

_LOST: Final = {Loss.LAST_DIGITS: "last digits", Loss.NANOSECONDS: "nanoseconds"}
_KEEP_PRECISION: Final = "; to keep them, declare its type as VARCHAR"
_VALUE_ROUNDS: Final = "JSON functions round the long numbers in _value of %s; select the field and declare its type"
_SHARES_DOUBLE: Final = "field %r of %s is rounded where it shares a column with a DOUBLE; cast both to DECIMAL or VARCHAR"
_MERGES_NULLS: Final = "json_merge_patch may remove the fields that an object lacks; to avoid that, declare its type as JSON"
_ADDS_NULLS: Final = "objects in column %r may gain a null for each field that they lack; to avoid that, declare them as JSON"
_REWRITES_TIME: Final = (
    "the times in field %r of %s are rewritten in RFC 3339, in UTC if they have a zone; to keep their text, %s"
)
_TIME_OF_DAY: Final = re.compile(rb"\d\d:\d\d:\d\d")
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
    """Collects the values of another topic or a KV table that SQL may change. Raises ``Invalid`` if one cannot be checked."""

    def __init__(self, name: str, fields: Fields, metadata: Collection[str], *, time_advice: str, declared: Fields) -> None:
        """Start without any values.

        Args:
            name: The name for messages, as in "topic 'rates'".
            fields: The type of each field.
            metadata: The metadata columns that the statement reads, such as ``_value``.
            time_advice: How to keep the text of a time, with placeholders for its ``{field}`` and a suitable type, ``{kind}``.
                It is empty if the values are decoded with a schema. Their times then have no original text, and are not checked.
            declared: The types that the user has declared. A number may become text only in a field declared as ``VARCHAR``.
        """
        self.name = name
        self.fields = fields
        self.time_advice = time_advice
        self.value_advice = "omit the field, or cast it to accept that"
        """The advice for a value that its type would change. A KV table sets its own, which names the ``{field}``."""
        self.inexact = set[Inexact]()
        self.long_integers = set[Path]()
        """The path of each field with an integer that a ``DOUBLE`` would round."""
        self.rewritten_times = set[Path]()
        self.has_rounded_value = False
        """Whether the statement reads ``_value``, and that has numbers which JSON functions would round."""
        # A field that was inferred to mix strings and numbers counts as a string, so that its numbers are found to be inexact.
        self._types = ColumnTypes(mixed_as_string(fields, declared), needed=None)  # ``None`` selects all fields
        self._reads_value = "_value" in metadata
        self._unchanged_times = set[Path]()
        """The time fields that are still to be checked, because SQL writes all their values so far with the same text."""
        if time_advice:
            self._unchanged_times.update(time_paths({"struct": fields}))

    @classmethod
    def of_topic(cls, connection: duckdb.DuckDBPyConnection, copy: TopicCopy) -> Reference:
        time_advice = "" if "schema" in copy.info else "select that topic's _value ->> '$.{field}'"
        reference = cls(f"topic {copy.name!r}", copy.rows.known_fields, copy.rows.metadata, time_advice=time_advice, declared={})
        if "json" in copy.rows.parts:  # the part of the copy that has the records as JSON text
            reference.add_table(connection, quoted(f"json of {copy.name}"))
        return reference

    def add_table(self, connection: duckdb.DuckDBPyConnection, table: str) -> None:
        """Check the values in the column ``json`` of a table."""
        rows = connection.execute(f"SELECT encode(json) FROM {table} WHERE json IS NOT NULL")  # noqa: S608
        while values := [value for (value,) in rows.fetchmany(10_000)]:
            self.add(values)

    def add(self, values: list[bytes]) -> bool:
        """Check more values, and return whether SQL may change them in a new way."""
        before = self._count_findings()
        had_rounded_value = self.has_rounded_value
        for index in to_inspect(self._types, values):  # skips the values that are certainly exact
            self._inspect(self._types.fields, values[index])
            if self._reads_value and QuotedNumbers(values[index]).numbers:
                self.has_rounded_value = True
        for _, path, _ in rewritten_times(self._unchanged_times, values):
            self._unchanged_times.discard(path)
            self.rewritten_times.add(path)
        return self._count_findings() > before or self.has_rounded_value != had_rounded_value

    def _count_findings(self) -> int:
        return len(self.inexact) + len(self.long_integers) + len(self.rewritten_times)

    def _inspect(self, fields: Fields, value: bytes) -> None:
        try:
            inspection = Inspection(fields, value)
        except Misfit as misfit:
            text = f"a record of {self.name} cannot be checked for values that SQL would change: {misfit}"
            raise Invalid(text, code="invalid_sql") from None
        self.inexact |= inspection.inexact
        self.long_integers.update(path for path, number in inspection.long_numbers if abs(number) > MAX_EXACT_INTEGER)


class Repairs:
    """Repairs the rows of one statement in place, for one set of column types.

    Call ``check_statement`` once. The other public methods apply to the output of each batch, in the order of their definitions.
    """

    def __init__(
        self,
        source: str,
        fields: Fields,
        lineage: Lineage,
        added_nulls: AddedNulls,
        warnings: Warnings,
        *,
        output_time_fields: Collection[str],
    ) -> None:
        self._source = f"topic {source!r}"
        self._fields = fields
        self._lineage = lineage
        self._added_nulls = added_nulls
        self._warnings = warnings
        self._long_reference_fields: list[tuple[str, str]] = []
        """The name and topic of each reference field that is passed on and has long integers."""
        self._output_time_fields = output_time_fields
        """The fields that the output's schema stores as times, so that their text does not matter."""
        self._time_paths = set(filter(self._may_be_written_as_text, time_paths({"struct": fields})))
        """The source's times that may reach the output, and have not caused a warning."""

    def _may_be_written_as_text(self, path: Path) -> bool:
        """Return whether a time of the source may be passed on, other than as a record's timestamp or a schema's time."""
        top_level_field = path[0]
        own_name = path[-1]
        if own_name in self._output_time_fields:
            return False
        columns = {column for column, field in self._lineage.copied.items() if field == top_level_field}
        text_columns = columns - {"_timestamp", *self._output_time_fields}
        return bool(text_columns) or self._lineage.passes_on(path)

    def check_statement(self, references: Sequence[Reference]) -> None:
        """Warn of the changes that do not depend on the source's records. Raises ``Invalid`` if one is too serious."""
        for reference in references:
            passed_on = self._passed_on(reference.inexact, is_source=False)
            must_be_exact = passed_on
            if reference.name == self._source:
                # An earlier statement has read the source, often to summarise it. A column of the result, such as
                # ``totals.price``, may share only its name with an inexact field, so it gets a warning instead of an error.
                must_be_exact = self._passed_on(reference.inexact, is_source=True)
            if changed := _first_serious_change(must_be_exact):
                raise Invalid(_would_change_in(reference, changed), code="invalid_sql")
            for value in passed_on:
                if value.loss is Loss.VALUE:
                    self._warnings.log("%s", _would_change_in(reference, value))
            self._warn_of_lost_precision(passed_on, reference.name, reference.fields)
            if reference.has_rounded_value:
                self._warnings.log(_VALUE_ROUNDS, reference.name)
            for path in sorted(reference.long_integers):
                if self._lineage.passes_on(path, is_source=False):
                    self._long_reference_fields.append((field_of(path, reference.fields), reference.name))
            for path in sorted(reference.rewritten_times):
                if path[-1] not in self._output_time_fields and self._lineage.passes_on(path, is_source=False):
                    field = ".".join(path)
                    advice = reference.time_advice.format(field=field, kind=type_that_keeps_text(reference.fields, path))
                    self._warnings.log(_REWRITES_TIME, field, reference.name, advice)
        if self._added_nulls.may_be_merged:
            self._warnings.log(_MERGES_NULLS)

    def restore_from_value(self, rows: list[Row], numbers: QuotedNumbers, second_rows: list[Row]) -> None:
        """Put back the digits that JSON functions have dropped from one record's ``_value``.

        ``second_rows`` come from running the record again with its long ``numbers`` in quotes, which keeps their digits.
        """
        if not numbers.restore(rows, second_rows):
            self._warnings.log(_VALUE_ROUNDS, self._source)

    def remove_added_nulls(self, rows: list[Row], values: list[bytes]) -> None:
        """Remove the nulls that SQL has added to objects. ``values`` has each record's JSON, which is empty if undecodable."""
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
        """Put inexact values back into the columns that copy them.

        Return the records that fail, by index. They have a value that is passed on, and would lose more than precision.
        """
        if self._long_reference_fields and any(has_huge_double(row.value) for row in rows):
            field, reference_name = self._long_reference_fields[0]  # a row does not show which of them it was
            self._warnings.log(_SHARES_DOUBLE, field, reference_name)

        misfits = {}
        inspected_rows = [row for row in rows if row.record in inspections]
        for index, its_rows in by_record(inspected_rows).items():
            inspection = inspections[index]
            passed_on = self._passed_on(inspection.inexact, is_source=True)
            if changed := _first_serious_change(passed_on):
                advice = "declare its type as DECIMAL or VARCHAR, or cast it to accept the change"
                misfits[index] = Misfit(f"{_would_change(changed)} ({advice})")
                continue
            self._warn_of_lost_precision(passed_on, self._source, self._fields, advice=_KEEP_PRECISION)
            self._warn_of_shared_columns(its_rows, inspection)
            if inspection.inexact:
                for row in its_rows:
                    self._restore_copies(row, inspection)
        return misfits

    def warn_of_rewritten_times(self, rows: list[Row], values: list[bytes]) -> None:
        """Warn of each field whose time seems to be rewritten: its record's rows contain a time, but not the original text."""
        if not rows:
            return
        rows_by_record: dict[int, list[Row]] = {}
        for index, path, text in rewritten_times(self._time_paths, values):
            if not rows_by_record:  # grouped only now, because most batches have no such time
                rows_by_record = by_record(rows)
            output = b"".join(row.value + (row.key or b"") for row in rows_by_record.get(index, ()))
            if _TIME_OF_DAY.search(output) and text.encode() not in output:
                self._time_paths.discard(path)
                field = ".".join(path)
                kind = type_that_keeps_text(self._fields, path)
                self._warnings.log(_REWRITES_TIME, field, self._source, f"declare the field's type, as in --type {field}={kind}")

    def _warn_of_shared_columns(self, rows: list[Row], inspection: Inspection) -> None:
        """Warn if ``union all``, ``coalesce`` or the like has turned an exact number into a ``DOUBLE``."""
        paths = {number: path for path, number in inspection.long_numbers if self._lineage.passes_on(path)}
        if paths:
            for number in rounded_to_double(b"".join(row.value for row in rows), paths):
                self._warnings.log(_SHARES_DOUBLE, field_of(paths[number], self._fields), self._source)

    def _restore_copies(self, row: Row, inspection: Inspection) -> None:
        """Replace each column that copies a field with an inexact value by the original of that whole field."""
        columns: dict[str, Any] = _decode_row(row.value)
        top_level_fields = {value.path[0] for value in inspection.inexact}
        originals = {field: inspection.document[field] for field in top_level_fields}
        for column, field in self._lineage.copied.items():
            if field not in originals:
                continue
            if column in columns:
                columns[column] = originals[field]
            elif column.lower() == "_key":  # this column is the row's key, which is plain text instead of JSON
                row.key = encode_exactly(originals[field]).strip(b'"')
        row.value = encode_exactly(columns)

    def _passed_on(self, inexact: Collection[Inexact], *, is_source: bool) -> list[Inexact]:
        """Return the values that may be passed on from the source, or else from a reference."""
        return sorted(value for value in inexact if self._lineage.passes_on(value.path, is_source=is_source))

    def _warn_of_lost_precision(self, inexact: list[Inexact], origin: str, fields: Fields, *, advice: str = "") -> None:
        """Warn of lost digits and nanoseconds. ``origin`` names the source or the reference that has these values."""
        for value in inexact:
            if value.loss in _LOST:
                message = "field %r of %s loses its %s as %s%s"
                self._warnings.log(message, field_of(value.path, fields), origin, _LOST[value.loss], value.sql_type, advice)


def _first_serious_change(inexact: list[Inexact]) -> Inexact | None:
    """Return the first value that would lose more than precision."""
    for value in inexact:
        if value.loss is Loss.VALUE:
            return value
    return None


def by_record(rows: list[Row]) -> dict[int, list[Row]]:
    """Group rows, which are in the order of their records, by the index of their record."""
    return {index: list(group) for index, group in groupby(rows, attrgetter("record"))}


def _would_change_in(reference: Reference, value: Inexact) -> str:
    advice = reference.value_advice.format(field=field_of(value.path, reference.fields))
    return f"in {reference.name}, {_would_change(value)}; {advice}"


def _would_change(value: Inexact) -> str:
    return f"field {'.'.join(value.path)!r} has a value that the type {value.sql_type} would change"
