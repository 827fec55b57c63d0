"""Metadata for the fields of requests and responses, to be used with ``typing.Annotated``.

In a response type, a plain string is the field's description, and ``msgspec.Meta`` gives its bounds. Later metadata overrides
earlier metadata, so ``Annotated[Offset, "Oldest retained offset"]`` keeps the bounds of ``Offset`` and replaces its description.
"""

from __future__ import annotations

from typing import Final

import attrs


@attrs.frozen
class OneOf:
    """The possible values of a response's string field. Use ``Literal`` instead if mypy can check the handler's value."""

    choices: tuple[str, ...]


@attrs.frozen
class Named:
    """Gives a response type its own schema in the OpenAPI document. Other nested types are repeated wherever they are used."""

    name: str


LOGGED: Final = object()
"""Marks a text field of a request as safe for the audit log, because it holds a name and never a key, a value or a secret."""
