"""Lets a client that may read a topic fetch that topic's schema without ``schemas:read``, so that it can decode the values."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from ayder.http.auth import Principal
from ayder.http.context import Context
from ayder.http.router import Match
from ayder.model.errors import AyderError

_MAX_ID_DIGITS: Final = 18


def reads_topic_schema(context: Context, principal: Principal, match: Match) -> bool:
    """Return whether a request fetches a version of the schema of a topic that the principal may read."""
    route = match.route
    if not (route.method == "GET" and route.template.startswith("/schemas/") and principal.allows("read")):
        return False
    name = _schema_name(context, match)
    return any(
        topic.schema is not None and topic.schema.name == name and principal.allows("read", topic.name)
        for topic in context.broker.state.catalogue.by_id.values()
    )


def _schema_name(context: Context, match: Match) -> str | None:
    parameter = match.parameters[0]
    if not match.route.template.endswith("{id}"):
        return parameter.decode("utf-8", "replace")
    if parameter.isdigit() and len(parameter) <= _MAX_ID_DIGITS:
        with suppress(AyderError):
            if (registered := context.schemas.with_id(int(parameter))) is not None:
                return registered.name
    return None
