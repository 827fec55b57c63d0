"""Decides the column types of a SQL pipeline's source topic, and *binds* its statement, which means compiling it for them.

Only the fields that the statement reads (``Statement.needed``, ``projection.py``) get a type. Each takes it from the first of
these that has one:

1. The user's *declaration*, such as ``--type price=DECIMAL``.
2. The source's schema.
3. The types that earlier runs have *stored* (``stored_types.py``). They are ignored if the source's schema has fields.
4. A sample of records, from which types are *learned* before the first bind, if the source has no schema.
5. For a field that has only been null so far, or a new one under ``SELECT *``, the first later record that has a value for it.
   That record *refines* the types, and the statement is bound again.

Once the statement is bound, a struct can gain fields, but no known type is replaced. For example, after the sample
``{"a": 1, "b": null}``, the record ``{"b": "x"}`` makes ``b`` a string, but ``{"a": "x"}`` fails with a ``Misfit``.
The exception is in ``declared_paths.py``.

A *metadata column*, such as ``_key``, describes the record itself. A field with the same name would hide it.

The KV tables that the statement joins infer their own types (``table_rows.py``), which are stored together with the source's.

A method that returns a ``Plan`` is a generator that yields its I/O. Call it with ``yield from``, as you would use ``await``.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final, NamedTuple

from ayder.client.errors import Forbidden, Invalid
from ayder.client.requests.plans import Plan
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.sql.column_types import ColumnTypes, Fields, Misfit, is_storable, with_declared
from ayder.client.sql.pipeline.source import Batch, Source
from ayder.client.sql.pipeline.statement import MAY_BE_BINARY, Statement
from ayder.client.sql.pipeline.stored_types import NAMESPACE, StoredTypes
from ayder.client.sql.pipeline.tables import kept_text_warnings, type_change_warnings
from ayder.client.sql.value_types import sql_type

_TOO_MANY_COLUMNS: Final = "%s has too many different fields to store their types, so a restart may change them"

logger = logging.getLogger("ayder.client")


class CheckedRecords(NamedTuple):
    """The records at the start of a batch that can be processed with the current types."""

    end: int
    """The index of the first record that is left for a later step, or else the length of the batch."""
    misfits: dict[int, Misfit]
    """The records before ``end`` that do not fit, by index."""


class Binding:
    """A statement and its column types. ``declared`` has the user's SQL types, by the dotted path of a field."""

    def __init__(self, statement: Statement, source: Source, group: str, declared: Mapping[str, str]) -> None:
        self.statement = statement
        self.types = ColumnTypes({}, statement.needed)
        self.is_bound = False
        """Whether ``bind`` has ever succeeded. It needs a schema or some records."""
        self.output_time_fields = set[str]()
        """The fields that the output's schema stores as times. Set this before ``bind``."""
        self._source = source
        self._table_fields: dict[str, Fields] = {}
        """The fields of each KV table when it last caught up."""

        key = f"{group}/{statement.source}"
        self._stored_of_source = StoredTypes(key)
        self._stored_of_tables = {table.name: StoredTypes(f"{key}/{table.name}") for table in statement.tables}
        self._all_stored = [self._stored_of_source, *self._stored_of_tables.values()]
        self._may_store_types = True

        # A declaration is about a metadata column such as ``_key``, a field of a table, or else a field of the source.
        self._blob_columns = [name for name in MAY_BE_BINARY if declared.get(name, "").upper() == "BLOB"]
        table_paths = [f"{table.name}.{path}" for table in statement.tables for path in table.rows.declared]
        not_in_source = self._blob_columns + table_paths
        self._declared = {name: kind for name, kind in declared.items() if name not in not_in_source}

    # -- choosing types and binding -------------------------------------------------------------------------------
    def check_declared_types(self) -> None:
        """Raise ``ValueError`` if the user has declared an unknown type."""
        with_declared({}, self._declared)

    def choose_types(self) -> Plan[bool]:
        """Set the types of a source that was just opened. Return ``False`` if it has neither a schema nor any values yet."""
        if not self._source.committed:  # the group is new, or it or its topic was deleted, so stored types no longer apply
            for stored in self._all_stored:
                stored.fields = {}
        if self._source.schema_fields:
            # A field that the schema no longer has is dropped, so that a statement that needs it stops instead of reading nulls.
            fields = self._source.schema_fields
        else:
            fields = self.types.fields | self._stored_of_source.fields
        self.types = ColumnTypes(fields, self.statement.needed)
        if self.is_bound or self._source.has_schema:
            return True

        sample = yield from self._source.sample()
        for batch in sample:
            self.learn(batch)
        return any(batch.has_values for batch in sample)

    def learn(self, batch: Batch) -> None:
        """Widen the types to fit a batch. This is only allowed before the first ``bind``."""
        values = self.statement.projection.apply([value for value in batch.values if value])
        fields = self.types.learned(values, fixed=self._stored_of_source.fields).fields
        continues_earlier_run = self._source.committed and self._stored_of_source.fields
        if continues_earlier_run:  # a name such as ``_key`` must keep the meaning that it had in that run
            excluded = self._hiding_metadata(fields)
            fields = {name: kind for name, kind in fields.items() if name not in excluded}
        self.types = ColumnTypes(fields, self.statement.needed)

    def _hiding_metadata(self, fields: Fields) -> list[str]:
        """Return the new fields that would take the place of a metadata column, and so change the statement's meaning."""
        return [name for name in fields if name not in self.types.fields and name.lower() in self.statement.metadata]

    def bind(self) -> Plan[None]:
        """Apply the user's declarations to the types, and compile the statement. Raises ``Invalid``."""
        self.statement.always_binary = self._blob_columns
        self.statement.source_has_schema = self._source.has_schema
        self.statement.output_time_fields = self.output_time_fields
        fields = self.types.fields
        self.types = ColumnTypes(with_declared(fields, self._declared), self.statement.needed)
        try:
            yield from self.statement.bind(self.types)
        except Invalid as error:
            if error.__cause__ is None:  # not an error of DuckDB's
                raise
            if not (yield from self._bind_with_other_shape(fields)):
                raise self._with_known_fields(error) from None
        self.is_bound = True

    def _bind_with_other_shape(self, fields: Fields) -> Plan[bool]:
        """Return whether the statement compiles if the guesses between objects and arrays on declared paths are reversed."""
        other = ColumnTypes(with_declared(fields, self._declared, other_shape=True), self.statement.needed)
        if other.fields == self.types.fields:
            return False
        try:
            yield from self.statement.bind(other)
        except Invalid:
            return False
        self.types = other
        return True

    def _with_known_fields(self, error: Invalid) -> Invalid:
        """Return a compilation error that lists the known fields and their types."""
        # DuckDB's further lines show the generated query, or suggest only fields that the statement already names.
        message = error.message.partition("\n")[0]
        message += f"\nThe source's fields that the statement uses are: {_describe_fields(self.types.fields)}"
        message += "\nIf a type is wrong, or no record has a field yet, declare the field's type."
        for table in self.statement.tables:
            known = _describe_fields(table.rows.known_fields)
            message += f"\nThe fields of {table.name}, which are declared as {table.name}.FIELD, are: {known:.1000}"
        return Invalid(message, code=error.code)

    # -- refining -------------------------------------------------------------------------------------------------
    def check_and_refine(self, batch: Batch) -> Plan[CheckedRecords]:
        """Check a batch against the types, up to the next record that would refine them.

        Only the first record may refine the types, so that a record's rows never depend on the records after it.
        """
        projected = self.statement.projection.apply(batch.values)
        values = [value or b"{}" for value in projected]  # a record without a value fits any types
        misfits: dict[int, Misfit] = {}
        declared = with_declared({}, self._declared)
        for index in self.types.suspects(values):  # a fast check, which skips the records that certainly fit
            try:
                refined = self.types.refined(values[index], declared)
                if hiding := self._hiding_metadata(refined.fields):
                    raise Misfit(f"its field {hiding[0]!r} would hide the metadata column that the statement uses")
                if refined is self.types:  # the record fits after all
                    continue
                if index > 0:
                    return CheckedRecords(end=index, misfits=misfits)
                yield from self.statement.bind(refined)
                self.types = refined
            except Misfit as misfit:
                misfits[index] = misfit
            except Invalid as error:  # the statement does not compile with the refined types
                misfits[index] = Misfit(error.message.partition("\n")[0])
        return CheckedRecords(end=len(values), misfits=misfits)

    def restore(self, earlier: ColumnTypes) -> Plan[None]:
        """Undo any refinement since the types were ``earlier``."""
        if self.types is not earlier:
            self.types = earlier
            yield from self.statement.bind(earlier)

    # -- stored types ---------------------------------------------------------------------------------------------
    def load_stored_types(self, policy: RetryPolicy) -> Plan[None]:
        if not self._may_store_types:
            return
        try:
            for stored in self._all_stored:
                yield from stored.load(policy)
        except Forbidden:
            logger.warning("without the scope kv:%s, column types are determined again at each start", NAMESPACE)
            self._may_store_types = False

    def types_to_store(self) -> dict[StoredTypes, Fields]:
        """Return the types of the source and of the tables that differ from the stored ones."""
        if not self._may_store_types:
            return {}
        current = {self._stored_of_source: self._stored_of_source.fields | self.types.fields}
        for table in self.statement.tables:
            stored = self._stored_of_tables[table.name]
            fields = stored.fields | table.rows.fields_to_store(self.statement.needed)
            if is_storable(fields):
                current[stored] = fields
            else:  # the node would reject every transaction
                self.statement.warnings.log(_TOO_MANY_COLUMNS, table.name)
        return {stored: fields for stored, fields in current.items() if not stored.has(fields)}

    def stored_fields_of(self, table_name: str) -> Fields:
        return self._stored_of_tables[table_name].fields

    def warn_of_tables(self) -> None:
        """Log the warnings of KV tables that have just caught up, including one for each field whose type has changed."""
        for table in self.statement.tables:
            rows = table.rows
            warnings = [*table.warnings(self.statement.needed), *kept_text_warnings(rows)]
            if rows.known_fields != self._table_fields.get(table.name):
                # Compare with the table's previous types or, the first time, with those of the previous run.
                stored = rows.with_declared_types(self.stored_fields_of(table.name))
                before = self._table_fields.get(table.name, stored)
                warnings += type_change_warnings(rows, before, self.statement.needed)
                self._table_fields[table.name] = rows.known_fields
            for warning in warnings:
                self.statement.warnings.log("%s", warning)


def _describe_fields(fields: Fields) -> str:
    return ", ".join(f"{name} {sql_type(kind)}" for name, kind in fields.items()) or "none"
