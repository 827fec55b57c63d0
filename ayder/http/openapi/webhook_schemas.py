"""JSON Schemas of the status of webhooks, for the OpenAPI document."""

from __future__ import annotations

from typing import Final

from ayder.config.webhook_settings import SCHEME_NAMES
from ayder.http.openapi.json_schema import fields, integer, nullable, text

_DELIVERY: Final = {
    "state": text(
        "State of the delivery. `standby` means that this node is not the leader",
        choices=("active", "retrying", "down", "gone", "error", "no_topic", "paused", "standby"),
    ),
    "delivered": integer("Requests that got a 2xx response since this node started", minimum=0),
    "failed": integer("Other requests since this node started", minimum=0),
    "last_status": nullable(integer("Status code of the latest request, if it got a response")),
    "last_error": nullable(text("Why the latest request failed, or why the queue cannot be read")),
}
_INBOUND: Final = {
    "name": text("Name of the hook in its URL"),
    "topic": text(),
    "scheme": text(choices=SCHEME_NAMES),
    "stored": integer("Events stored since this node started", minimum=0),
    "duplicates": integer("Events whose delivery id was already known", minimum=0),
    "rejected": {"type": "object", "additionalProperties": integer(minimum=0), "description": "Error responses by reason"},
    "error": nullable(text("Why the hook cannot store events")),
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
    "WebhookDelivery": fields(_DELIVERY),
    "Webhooks": fields(
        {
            "ok": {"type": "boolean", "const": True},
            "node_id": text("The node whose counts these are"),
            "in": {"type": "array", "items": fields(_INBOUND, {"hint": text("Advice, if events are stored as forms")})},
            "out": {"type": "array", "items": fields(_OUTBOUND)},
        }
    ),
}
"""Response schemas, by component name."""
