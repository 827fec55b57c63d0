"""``ayder schema``: list, show, register, check and delete schemas."""

from __future__ import annotations

from pathlib import PurePath
from typing import Any, Final

from ayder.cli.exit_codes import REFUSED, CommandExit, UsageError
from ayder.cli.output.progress import say
from ayder.cli.parsing.files import read_text
from ayder.cli.remote.listing import paginate, print_json, print_lines, print_table, report_result, report_warnings
from ayder.cli.remote.session import Node
from ayder.cli.requests import json_call, path_of, without_none
from ayder.cli.runner import Action, Options, argument

_TYPES: Final = {".avsc": "avro", ".avro": "avro", ".json": "avro", ".proto": "proto"}


def _list(options: Options) -> None:
    schemas = paginate(Node(options), path_of("schemas"), "schemas")
    if options.output == "json":
        print_json(schemas)
    elif options.long:
        rows = [(schema["name"], schema["version"], schema["id"], schema["compatibility"]) for schema in schemas]
        print_table(("SCHEMA", "VERSION", "ID", "COMPATIBILITY"), rows)
    else:
        print_lines(schema["name"] for schema in schemas)


def _show(options: Options) -> None:
    version = [] if options.version is None else ["versions", options.version]
    response = Node(options).get("schemas", options.name, *version)
    if options.output == "json":
        print_json([response])
    else:
        print(response["schema"])


def _body(options: Options) -> dict[str, Any]:
    kind = options.type or _TYPES.get(PurePath(options.file).suffix.lower())
    if kind is None and options.file.lower().endswith(".avdl"):
        raise UsageError(f"{options.file} is Avro IDL; convert it to .avsc files with `avro-tools idl2schemata`")
    if kind is None:
        raise UsageError(f"cannot tell the schema type from the name {options.file}; pass --type avro or --type proto")
    body = {"type": kind, "schema": read_text(options.file), "message": options.message, "compatibility": options.compatibility}
    return without_none(body)


def _submit(options: Options, method: str, *suffix: str) -> Any:
    response = Node(options).json(json_call(method, path_of("schemas", options.name, *suffix), _body(options)))
    report_warnings(response)
    return response


def _put(options: Options) -> None:
    response = _submit(options, "PUT")
    known = "now" if response["created"] else "already"
    sentence = f"the schema is {known} registered as {options.name} version {response['version']}, id {response['id']}"
    report_result(options, response, sentence)


def _check(options: Options) -> None:
    response = _submit(options, "POST", "check")
    if options.output == "json":
        print_json([response])
    if not response["compatible"]:
        raise CommandExit(REFUSED, f"the schema is not compatible with {options.name}: {'; '.join(response['reasons'])}")
    if not options.quiet:
        say(f"the schema is compatible with {options.name}")


def _remove(options: Options) -> None:
    response = Node(options).delete("schemas", options.name)
    report_warnings(response)
    report_result(options, response, f"{options.name} deleted")


_LONG = argument("-l", "--long", action="store_true", help="show a table with latest version, id and compatibility")
_NAME = argument("name", metavar="SCHEMA")
_VERSION = argument("--version", metavar="N", type=int, help="version to show (default: the latest)")
_FILE = argument("file", metavar="FILE", help="schema file, or - for standard input")
_TYPE = argument("--type", choices=("avro", "proto"), help="schema type (default: inferred from the extension, .avsc or .proto)")
_MESSAGE = argument("--message", metavar="NAME", help="message to use if the .proto file defines several")
_COMPATIBILITY = argument(
    "--compatibility",
    choices=("backward", "forward", "full", "none"),
    help="compatibility rule that new versions must satisfy",
)
_DEFINITION = [_NAME, _FILE, _TYPE, _MESSAGE, _COMPATIBILITY]

ACTIONS = {
    "ls": Action("list schemas", _list, [_LONG]),
    "show": Action("print the text of a schema", _show, [_NAME, _VERSION]),
    "put": Action("register a schema or a new version of it", _put, _DEFINITION),
    "check": Action("check whether a new version is compatible, without registering it", _check, _DEFINITION),
    "rm": Action("delete a schema and all its versions", _remove, [_NAME]),
}
