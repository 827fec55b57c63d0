"""``ayder kv``: read, write, list and delete KV keys. Values are read and written byte for byte."""

from __future__ import annotations

import os
import sys
from base64 import b64decode
from typing import Any

from ayder.cli.commands.data import kv_lock, kv_remove, kv_usage, kv_watch
from ayder.cli.environment import is_terminal
from ayder.cli.exit_codes import UsageError
from ayder.cli.output.progress import say
from ayder.cli.output.standard_streams import write_bytes, write_row
from ayder.cli.parsing.keys import key_path, key_text, split_key
from ayder.cli.parsing.values import duration_ms, rfc3339
from ayder.cli.remote.listing import paginate, print_json, print_lines, print_table, report_result
from ayder.cli.remote.session import Node
from ayder.cli.requests import STANDARD_INPUT, Call, path_of
from ayder.cli.runner import Action, Options, argument, value_of


def _get(options: Options) -> None:
    node = Node(options)
    if options.output == "json":
        print_json([node.json(Call("GET", key_path(options.key), {"raw_key": 1}))])
        return
    value = node.ask(Call("GET", key_path(options.key), {"raw_key": 1}, headers={"Accept": "application/octet-stream"})).body
    write_bytes(value)
    if is_terminal(error=False) and not value.endswith(b"\n"):
        print(file=sys.stderr)  # Put the prompt on a new line without altering the value.


def _put(options: Options) -> None:
    if options.ttl == 0:
        raise UsageError("--ttl must be positive; omit it for a key that never expires")
    node = Node(options)
    if options.value is not None:
        value = os.fsencode(options.value)
    else:
        if sys.stdin.isatty() and not options.quiet and not options.curl:
            say("type the value, then press Ctrl-D at the start of a line")
        value = STANDARD_INPUT if options.curl else sys.stdin.buffer.read()
    headers = {"Content-Type": "application/octet-stream"}
    response = node.json(
        Call("PUT", key_path(options.key), {"cas": options.cas, "ttl_ms": options.ttl}, value, headers, needs_key=True)
    )
    report_result(options, response, f"{options.key} has version {response['cas']}")


def _list(options: Options) -> None:
    node = Node(options)
    if not options.prefix:
        names = list(paginate(node, path_of("kv"), "namespaces"))
        if options.output == "json":
            print_json({"namespace": name} for name in names)
        else:
            print_lines(names)
        return
    namespace, prefix = split_key(options.prefix)
    query = {"prefix": prefix or None, "values": 1 if options.long or options.output == "json" else None}
    items = paginate(node, path_of("kv", namespace), "items", **query)
    if options.output == "json":
        print_json(items)
    elif options.long:
        rows = [(key_text(namespace, item), item["cas"], len(b64decode(item["value"])), _expiry(item)) for item in items]
        print_table(("KEY", "VERSION", "BYTES", "EXPIRES"), rows)
    else:
        for item in items:
            write_row(key_text(namespace, item))


def _expiry(item: dict[str, Any]) -> str | None:
    return rfc3339(item["expires_at_ms"] / 1000) if "expires_at_ms" in item else None


_KEY = argument("key", metavar="NAMESPACE/KEY", help="namespace and key, such as app/theme; the key may contain slashes")
_VALUE = argument("value", metavar="VALUE", nargs="?", help="value to store (default: read standard input)")
_PUT_CAS = argument(
    "--cas", metavar="VERSION", type=int, help="write only if the key has this version; 0 means that it must not exist"
)
_TTL = argument("--ttl", metavar="TIME", type=value_of(duration_ms), help="expire the key after this time, such as 30s")
_PREFIX = argument(
    "prefix",
    metavar="NAMESPACE[/PREFIX]",
    nargs="?",
    default="",
    help="namespace, and optionally a key prefix; omit to list the namespaces",
)
_LONG = argument("-l", "--long", action="store_true", help="show a table with version, size and expiry")

ACTIONS = {
    "get": Action("print the value of a key", _get, [_KEY]),
    "put": Action("store a value", _put, [_KEY, _VALUE, _PUT_CAS, _TTL]),
    "rm": Action("delete keys", kv_remove.run, [kv_remove.add_arguments]),
    "ls": Action("list keys or namespaces", _list, [_PREFIX, _LONG]),
    "usage": Action("show what takes the space of the store", kv_usage.run),
    "watch": Action("print changes as they happen, or run a program for each", kv_watch.run, [kv_watch.add_arguments]),
    "lock": Action("run a program while holding a lock", kv_lock.run, [kv_lock.add_arguments]),
}
