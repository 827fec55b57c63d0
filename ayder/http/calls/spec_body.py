"""Parser of request bodies with a query definition; its errors list all mistakes at once.

Owns: the error for an invalid definition, the right to read the schemas that it names. Must not know: the query language
(``streams/spec.py``), what runs the query.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from decimal import Decimal
from typing import Any, Final

import attrs
import msgspec

from ayder.http.field_faults import describe_field_error
from ayder.http.messages import Request
from ayder.http.params import decode_json
from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.decoding import Decode
from ayder.schemas.errors import Mistake, SpecRefused

__all__ = ["decoded", "demand_schemas", "read_spec", "refusing"]

_decode_body: Final = msgspec.json.Decoder(float_hook=Decimal).decode


def decoded(request: Request) -> Any:
    """The body as JSON with exact numbers. Raises ``AyderError`` (invalid_json)."""
    try:
        return decode_json(_decode_body, request.body)
    except ArithmeticError:
        raise AyderError(ErrorCode.INVALID_JSON, "the body is not valid JSON: a number is out of range") from None


def read_spec(request: Request, read: Callable[[Any], Any]) -> Any:
    """Parse the body with ``read``. Raises ``AyderError``: invalid_json; invalid_request or missing_fields with ``mistakes``."""
    body = decoded(request)
    with refusing():
        return read(body)


@contextmanager
def refusing() -> Iterator[None]:
    """Turn a ``SpecRefused`` into the ``AyderError`` that lists its mistakes."""
    try:
        yield
    except SpecRefused as faults:
        refused = SpecRefused([_in_words_of_json(one) for one in faults.mistakes])
        code = ErrorCode.MISSING_FIELDS if all(one.missing for one in refused.mistakes) else ErrorCode.INVALID_REQUEST
        mistakes = [{"path": one.path, "message": one.message} for one in refused.mistakes]
        raise AyderError(code, str(refused), mistakes=mistakes) from None


def _in_words_of_json(mistake: Mistake) -> Mistake:
    if not mistake.message.startswith("Expected "):
        return mistake
    return attrs.evolve(mistake, message=describe_field_error(mistake.message, None, mistake.path))


def demand_schemas(request: Request, *decodes: Decode) -> None:
    """Raise ``AyderError`` (forbidden) if a schema of the registry is named that the token may not read.

    The rows and the errors of a query show its fields. Schema ids in the values need no right of their own: who may read a value
    may decode it.
    """
    if any(decode.schema is not None for decode in decodes):
        request.principal.require("schemas", "read")
