"""Parses request bodies that contain a query definition, and reports all validation errors in one response.

The query language itself is defined in ``streams/spec.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from decimal import Decimal
from typing import Any, Final

import attrs
import msgspec

from ayder.http.authentication.auth import READ_SCHEMAS
from ayder.http.messages import Request
from ayder.http.parsing.field_errors import describe_field_error
from ayder.http.parsing.params import decode_json
from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.decoding import Decode
from ayder.schemas.errors import SpecRefused, Violation

_decode_body: Final = msgspec.json.Decoder(float_hook=Decimal).decode


def decode_body(request: Request) -> Any:
    """Decode the body as JSON, with fractions as exact decimals. Raise ``AyderError`` (invalid_json) if it is invalid."""
    try:
        return decode_json(_decode_body, request.body)
    except ArithmeticError:
        raise AyderError(ErrorCode.INVALID_JSON, "the body is not valid JSON: a number is out of range") from None


def read_spec(request: Request, read: Callable[[Any], Any]) -> Any:
    """Decode the body and parse it with ``read``.

    Raise ``AyderError``: invalid_json, or else invalid_request or missing_fields with the problems listed in ``mistakes``.
    """
    body = decode_body(request)
    with spec_errors():
        return read(body)


@contextmanager
def spec_errors() -> Iterator[None]:
    """Convert a ``SpecRefused`` into an ``AyderError`` that lists each validation error in ``mistakes``."""
    try:
        yield
    except SpecRefused as error:
        violations = [_in_json_terms(violation) for violation in error.mistakes]
        code = ErrorCode.MISSING_FIELDS if all(violation.missing for violation in violations) else ErrorCode.INVALID_REQUEST
        details = [{"path": violation.path, "message": violation.message} for violation in violations]
        raise AyderError(code, str(SpecRefused(violations)), mistakes=details) from None


def _in_json_terms(violation: Violation) -> Violation:
    """Reword a type error from msgspec, which names Python types, for the author of a JSON document."""
    if not violation.message.startswith("Expected "):
        return violation
    return attrs.evolve(violation, message=describe_field_error(violation.message, None, violation.path))


def require_schema_access(request: Request, *decodes: Decode) -> None:
    """Raise ``AyderError`` (forbidden) if the query names a registered schema that the token may not read.

    A query's rows and errors reveal the schema's fields. Schema ids embedded in values need no extra permission, because a
    client that may read a value may also decode it.
    """
    for decode in decodes:
        if decode.schema is not None:
            request.principal.require(READ_SCHEMAS, decode.schema)
