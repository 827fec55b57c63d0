"""``ayder sql``: run a SQL query over topics, with DuckDB in this process.

Examples:
  ayder sql 'select user, sum(amount) from orders group by 1'
  ayder sql 'select _key, _timestamp, amount from orders order by _timestamp desc limit 10'
  ayder sql 'select * from orders join "eu-users" using (user)' -o csv > report.csv
  ayder sql 'from orders' -o parquet > orders.parquet
  ayder sql 'describe orders'                   list the columns and their types
  ayder sql 'show tables'                       list the topics
"""

from __future__ import annotations

import argparse
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from ayder.cli.exit_codes import DONE, REFUSED, CommandExit, UsageError
from ayder.cli.output.progress import Progress, say
from ayder.cli.remote.listing import print_table
from ayder.cli.remote.session import Node
from ayder.cli.runner import Options
from ayder.client.errors import Invalid
from ayder.client.plans import Plan
from ayder.client.sql.methods import MissingExtra, with_database
from ayder.formats.printable import printable
from ayder.formats.text_encoding import decode_text

if TYPE_CHECKING:
    from ayder.client.sql.database import Database

__all__ = ["add_arguments", "run"]

_ESCAPES: Final = {code: repr(chr(code))[1:-1] for code in (*range(32), *range(127, 160))}
"""Control characters would break a table's rows or be interpreted by the terminal."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``ayder sql``."""
    parser.add_argument("query", metavar="QUERY", nargs="?", help="a DuckDB query in which topics are tables")
    parser.add_argument("-F", "--file", metavar="FILE", help="read the query from this file (- for standard input)")
    parser.add_argument("--skip-undecodable", action="store_true", help="exit with 0 even if records could not be decoded")
    parser.set_defaults(output_formats=("text", "json", "csv", "parquet"))


def run(options: Options) -> int:
    """Run the query and print its rows. The exit code is 1 if undecodable records are missing from the result."""
    if (options.query is None) == (options.file is None):
        raise UsageError("give either a query or --file, as in: ayder sql 'select count(*) from orders'")
    if options.curl:
        raise UsageError("--curl does not apply: the query runs in this process, not on the node")
    if options.output == "parquet" and sys.stdout.isatty():
        raise UsageError("Parquet is binary; redirect the output to a file, as in: > result.parquet")
    query = options.query if options.file is None else _read(options.file)
    client, progress = Node(options).client, Progress("records", quiet=options.quiet)
    try:
        code: int = client.backend.run(with_database(client, partial(_print_result, query, options, progress), progress.add))
    except MissingExtra as error:
        raise CommandExit(REFUSED, str(error)) from None
    except Invalid as error:
        if error.code != "invalid_sql":
            raise
        progress.clear()
        first, *others = error.message.split("\n")  # DuckDB adds suggestions, and points at the mistake
        say(first)
        sys.stderr.writelines(f"{printable(line)}\n" for line in others)
        return REFUSED
    finally:
        progress.clear()
    return code


def _read(name: str) -> str:
    try:
        return decode_text(sys.stdin.buffer.read() if name == "-" else Path(name).read_bytes())
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot read {name}: {error}") from None


def _print_result(query: str, options: Options, progress: Progress, database: Database) -> Plan[int]:
    relation = yield from database.execute(query)
    if relation is not None and options.output == "text":
        rows = yield from database.text_rows(relation)
        progress.clear()
        heads = [name.translate(_ESCAPES) for name in relation.columns]
        print_table(heads, ([cell and cell.translate(_ESCAPES) for cell in row] for row in rows))
    elif relation is not None:
        path = yield from database.write(relation, options.output)
        progress.clear()
        with path.open("rb") as file:
            shutil.copyfileobj(file, sys.stdout.buffer)
    sys.stdout.flush()
    progress.clear()
    for omission in database.omissions:
        advice = "" if options.skip_undecodable else "; select _value to read such records, or pass --skip-undecodable"
        say(f"the result is incomplete: {omission.message}{advice}")
    return REFUSED if database.omissions and not options.skip_undecodable else DONE
