"""JSON Schemas of the status of webhooks, for the OpenAPI document."""

from __future__ import annotations

from typing import Final

from ayder.http.openapi.response_schemas import Schema, integer, text

__all__ = ["WEBHOOK_RESPONSES"]


def _object(properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _or_null(schema: Schema) -> Schema:
    return {**schema, "type": [schema["type"], "null"]}


_DELIVERY: Final = {
    "state": text(
        "State of the delivery. `standby` means that this node is not the leader",
        choices=("active", "retrying", "down", "gone", "error", "no_topic", "standby"),
    ),
    "delivered": integer("Requests that got a 2xx response since this node started", minimum=0),
    "failed": integer("Other requests since this node started", minimum=0),
    "last_status": _or_null(integer("Status code of the latest request, if it got a response")),
    "last_error": _or_null(text("Why the latest request failed, or why the queue cannot be read")),
}
_INBOUND: Final = {
    "name": text("Name of the hook in its URL"),
    "topic": text(),
    "scheme": text(choices=("github", "stripe", "standard", "url")),
    "stored": integer("Events stored since this node started", minimum=0),
    "duplicates": integer("Events whose delivery id was already known", minimum=0),
    "rejected": {"type": "object", "additionalProperties": integer(minimum=0), "description": "Error responses by reason"},
    "error": _or_null(text("Why the hook cannot store events")),
}
_OUTBOUND: Final = {
    "topic": text(),
    "group": text(),
    "receiver": text("Scheme, host and port of the URL"),
    "pending": integer("Records that have not been delivered or dead-lettered", minimum=0),
    "dead": integer("Records that were dead-lettered", minimum=0),
    **_DELIVERY,
}

WEBHOOK_RESPONSES: Final = {
    "WebhookDelivery": _object(_DELIVERY),
    "Webhooks": _object(
        {
            "ok": {"type": "boolean", "const": True},
            "node_id": text("The node whose counts these are"),
            "in": {"type": "array", "items": _object(_INBOUND)},
            "out": {"type": "array", "items": _object(_OUTBOUND)},
        }
    ),
}
"""Response schemas, by component name."""
