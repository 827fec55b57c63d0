"""Reads input files for commands, such as schemas and request bodies.

The path ``-`` means standard input. Every failure raises ``UsageError``.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from decimal import Decimal
from typing import Any

from ayder.cli.exit_codes import UsageError


def read_bytes(path: str) -> bytes:
    try:
        if path == "-":
            return sys.stdin.buffer.read()
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from None


def read_text(path: str) -> str:
    """Return the contents of a text file, detecting its encoding."""
    from ayder.formats.text_encoding import decode_text  # noqa: PLC0415  (most commands read no file)

    try:
        return decode_text(read_bytes(path))
    except ValueError as error:
        raise UsageError(f"{path}: {error}") from None


def read_request(path: str) -> Any:
    """Parse a JSON request body. Fractions become ``Decimal``, so that they are sent exactly as written."""
    return read_json(path, fraction=Decimal)


def read_json(path: str, *, fraction: Callable[[str], object] = float) -> Any:
    try:
        return json.loads(read_text(path), parse_float=fraction, parse_constant=_reject_constant)
    except ValueError as error:
        raise UsageError(f"{path}: invalid JSON: {error}") from None


def _reject_constant(constant: str) -> None:
    raise ValueError(f"JSON does not allow {constant}; use null")
