"""Turns the SQL text of a pipeline into a ``Statement`` that can be run on batches of records.

Take ``from orders join rates using (currency) join kv.users using (user)``:

* ``orders`` is the *source*, the topic that the pipeline follows. The statement must treat each of its records on its own
  (``rules.py``).
* ``rates`` is a *reference*, as is any other topic, file or local table. It is copied to a temporary table now, so that every
  batch sees the same rows, and does not parse them again.
* ``kv.users`` is a KV table. It is only registered here. The pipeline fills it, and keeps it up to date.

A ``Node`` is a part of DuckDB's syntax tree (``syntax.py``). DuckDB blocks, so every use of it goes through ``database.run``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from ayder.client.errors import Invalid
from ayder.client.requests.plans import Plan
from ayder.client.sql.database import Database
from ayder.client.sql.pipeline.rules import Rules, all_tables_of, name_of, tables_of
from ayder.client.sql.pipeline.statement import Statement
from ayder.client.sql.query_names import label_of
from ayder.client.sql.syntax import Node, is_kv_table, query_of
from ayder.client.sql.value_types import quoted

_READS_FILES: Final = re.compile(r"read_\w+|\w+_scan")
"""Matches table functions such as ``read_csv`` and ``parquet_scan``."""


def prepare(database: Database, query: str, source: str | None, parameters: object, types: Mapping[str, str]) -> Plan[Statement]:
    """Prepare the last statement of ``query`` to transform the topic ``source`` (by default, the first topic that it reads).

    Earlier statements are executed once. ``types`` are the SQL types that the user has declared for fields.
    Raises ``Invalid`` or ``NotFound``.
    """
    last = yield from database.execute_all_but_last(query)
    if database.tables:
        table = next(iter(database.tables.values()))
        text = f"only the last statement of a pipeline may read {table.name}, because the others run once; use `with` instead"
        raise Invalid(text, code="invalid_sql")
    tree = yield from database.run(partial(database.parser.parse, last.query))
    if tree["error"]:
        raise Invalid("the last statement of a pipeline must be a SELECT", code="invalid_sql")
    root = query_of(tree)

    topics = yield from _resolve_tables(database, root, query, types)
    source = _choose_source(topics, requested=source)
    rules = Rules(database.parser, source)
    yield from database.run(partial(rules.check, root))
    yield from database.run(partial(rules.check_indirect_reads, root))  # the source may be read only by its plain name

    yield from _download(database, set(topics) - {source}, query)
    yield from _copy_references(database, root, rules)
    yield from database.run(partial(database.connection.execute, "SET threads = 1"))  # which keeps a record's rows in order
    return (yield from database.run(partial(Statement, database, source, tree, rules, parameters)))


def _resolve_tables(database: Database, root: Node, query: str, types: Mapping[str, str]) -> Plan[list[str]]:
    """Register the KV tables that a statement reads, and return the topics that it reads, in order."""
    tables = yield from database.run(lambda: list(all_tables_of(database.parser, root, seen=set())))
    topic_by_table: dict[str, str | None] = {}  # ``None`` for a file or a local table
    for table in tables:
        if is_kv_table(table):
            yield from _add_kv_table(database, table, query, types)
        elif table["type"] == "BASE_TABLE":
            name = name_of(table)
            # A qualified name, such as ``main.rates``, is a topic only if an earlier statement has loaded it.
            if not table["schema_name"] or name.lower() in database.topics:
                topic_by_table[name.lower()] = yield from database.topic_named(name, query)
    return [topic for topic in topic_by_table.values() if topic]


def _add_kv_table(database: Database, table: Node, query: str, types: Mapping[str, str]) -> Plan[None]:
    if label_of(table) in database.tables:
        return
    with suppress(Invalid):
        yield from database.run(partial(database.connection.sql, f"FROM kv.{quoted(name_of(table))}"))
        return  # DuckDB knows the name, so it is a file such as ``kv.csv``, or a table that the user has created
    yield from database.add_table(name_of(table), query, types)


def _choose_source(topics: list[str], *, requested: str | None) -> str:
    if requested and requested not in topics:
        raise Invalid(f"the statement must read topic {requested!r}", code="invalid_sql")
    if not topics:
        raise Invalid("the statement must read a topic", code="invalid_sql")
    return requested or topics[0]


def _download(database: Database, topics: set[str], query: str) -> Plan[None]:
    """Load the reference topics. Raises ``Invalid`` if one has records that cannot be decoded."""
    for topic in topics:
        metadata = yield from database.metadata_of(query, topic)
        yield from database.load(topic, metadata)
    if database.omissions:
        error = database.omissions[0]
        raise Invalid(f"{error.message}; select _value to read them", code=error.code, details=error.details)


def _copy_references(database: Database, root: Node, rules: Rules) -> Plan[None]:
    # ``tables_of`` yields the tables of a CTE once for each use of it.
    distinct_tables = {id(table): table for table in tables_of(root)}
    for number, table in enumerate(distinct_tables.values()):
        is_named_reference = table["type"] == "BASE_TABLE" and not table["schema_name"] and not rules.is_source(table)
        function_name = table.get("function", {}).get("function_name", "")
        if is_named_reference or _READS_FILES.fullmatch(function_name):
            yield from database.run(partial(_replace_with_copy, database, table, f"reference {number}"))


def _replace_with_copy(database: Database, table: Node, name: str) -> None:
    """Store the rows of an item of a ``FROM`` clause in a new table, and change the item in place to refer to that."""
    database.connection.execute(f"CREATE TEMP TABLE {quoted(name)} AS {database.parser.select_from(table)}")
    default_alias = name_of(table)
    if Path(default_alias).is_file():  # DuckDB knows 'data/rates.csv' as ``rates``
        default_alias = Path(default_alias).name.partition(".")[0]
    alias = table["alias"] or default_alias
    replacement = query_of(database.parser.parse(f"FROM {quoted(name)} AS {quoted(alias)}"))["from_table"]
    table.clear()
    table.update(replacement)
