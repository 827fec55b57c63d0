"""``ayder api``: send any HTTP API request, with authentication, redirects and exit codes handled.

Examples:
  ayder api GET /ready
  ayder api POST /broker/topics -d '{"name":"orders"}'
  ayder api PUT /kv/app/logo -d @logo.png
"""

from __future__ import annotations

import argparse
import os
import sys

from ayder.cli.exit_codes import UsageError
from ayder.cli.parsing.files import read_bytes
from ayder.cli.remote.listing import print_json
from ayder.cli.remote.session import Node
from ayder.cli.requests import JSON, Call
from ayder.cli.runner import Options
from ayder.client import AyderError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("method", metavar="METHOD", help="GET, POST, PUT or DELETE (default: GET)")
    parser.add_argument("path", metavar="PATH", nargs="?", help="path and query string, such as '/broker/groups?limit=5'")
    parser.add_argument("-d", "--data", metavar="BODY", help="request body; @FILE reads it from a file, @- from standard input")
    parser.add_argument(
        "-H", "--header", metavar="'NAME: VALUE'", action="append", default=[], help="request header (repeatable)"
    )


def run(options: Options) -> None:
    """Print the response body, or the error as JSON if the request was rejected."""
    method, path = (options.method.upper(), options.path) if options.path else ("GET", options.method)
    if not path.startswith("/"):
        raise UsageError(f"{path}: the path must start with a slash")
    headers = {}
    for text in options.header:
        name, colon, value = text.partition(":")
        if not colon:
            raise UsageError(f"--header {text}: expected 'NAME: VALUE'")
        headers[name.strip()] = value.strip()
    body = None
    if options.data is not None:
        body = read_bytes(options.data[1:]) if options.data.startswith("@") else os.fsencode(options.data)
        headers.setdefault("Content-Type", JSON)
    try:
        response = Node(options).ask(Call(method, path, {}, body, headers, is_repeatable=False)).body
    except AyderError as error:
        if error.code:
            print_json([{"ok": False, "error": error.code, "message": error.message, **error.details}])
        raise
    if response.startswith((b"{", b"[")) and not response.endswith(b"\n"):
        response += b"\n"
    sys.stdout.buffer.write(response)
    sys.stdout.buffer.flush()
