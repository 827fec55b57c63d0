"""Keeps requests without a token away from the queues of outbound webhooks.

If requests without a token have the ``consume`` scope, anyone can consume the topic under any group name. Two groups per webhook
are excepted, even before their queues exist: the one that it delivers from, and the internal one that tracks which of its dead
letters were returned to the queue.
"""

from __future__ import annotations

from typing import Final

from ayder.broker.queues.dead_lettering.dead_letters import redrive_group
from ayder.http.authentication.auth import Principal
from ayder.http.context import Context
from ayder.http.router import Match

_QUEUE: Final = "/broker/queue/{topic}/{group}"


def require_group(context: Context, principal: Principal, topic: str, group: str) -> None:
    """Raise ``AyderError`` (forbidden, unauthorized) unless the principal may change the group's position in the topic."""
    principal.require("consume", topic)
    _require_token_for_webhook(context, principal, topic, group)


def require_queue_route(context: Context, principal: Principal, match: Match) -> None:
    """Raise ``AyderError`` (unauthorized) if an anonymous request uses a webhook's queue. Only describing it is allowed."""
    route = match.route
    if route.template.startswith(_QUEUE) and not (route.template == _QUEUE and route.read_only):
        topic, group = (parameter.decode("utf-8", "replace") for parameter in match.parameters[:2])
        _require_token_for_webhook(context, principal, topic, group)


def may_see_webhook_errors(principal: Principal, topic: str) -> bool:
    """Return whether the principal may see why a webhook of the topic fails, which can reveal the receiver's address."""
    is_writer = principal.allows("consume", topic) or principal.allows("produce", topic)
    return principal.allows("admin") or (is_writer and not principal.is_anonymous)


def _require_token_for_webhook(context: Context, principal: Principal, topic: str, group: str) -> None:
    if not principal.is_anonymous or principal.allows("admin"):
        return
    for hook_topic, hook_group in context.webhooks.outbound_queues:
        if (topic, group) == (hook_topic, hook_group) or group == redrive_group(hook_group):
            raise principal.refusal("consume", topic)
