"""Refuses a pydantic model whose ``bytes`` are text if its topic would take that text for Base64.

The node cannot tell, because text such as ``abcd`` is valid Base64. The client therefore asks whether the topic's schema has
bytes, once, and only for such a model. Every token that may produce to a topic may ask that.
"""

from __future__ import annotations

from typing import TypeVar

from ayder.client.errors import Forbidden, NotFound
from ayder.client.requests.plans import Plan
from ayder.client.requests.retry_policy import Call, json_of
from ayder.client.requests.session import Session, path_segment
from ayder.client.typed.text_bytes import Seen

T = TypeVar("T")


def after_bytes_check(session: Session, topic: str, value: object, send: Plan[T], timeout: float | None = None) -> Plan[T]:
    """Return a plan that runs ``check_bytes`` and then ``send``. ``value`` must have been encoded already."""
    if not Seen.has_text_bytes:
        return send

    def check_and_send() -> Plan[T]:
        yield from check_bytes(session, topic, value, timeout)
        return (yield from send)

    return check_and_send()


def check_bytes(
    session: Session, topic: str, value: object, timeout: float | None = None, *, converts: bool = False
) -> Plan[None]:
    """Raise ``ValueError`` if the topic would change the bytes in ``value``. A conversion takes Base64 for any encoding."""
    if not Seen.has_text_bytes or (topic, converts) in session.text_bytes_topics:
        return
    from ayder.client.typed.checks import model_with_text_bytes  # noqa: PLC0415 - start-up time matters

    model = model_with_text_bytes(value)
    if model is None:
        return
    if (yield from _takes_base64(session, topic, timeout, converts=converts)):
        raise ValueError(
            f"this {model.__name__} was not sent, because pydantic writes its bytes as text, which the schema of {topic} would "
            'take for Base64: give the model ser_json_bytes="base64" and val_json_bytes="base64"'
        )
    session.text_bytes_topics.add((topic, converts))


def _takes_base64(session: Session, topic: str, timeout: float | None, *, converts: bool) -> Plan[bool]:
    request = Call("GET", f"/broker/topics/{path_segment(topic)}", json_of, changes=False, timeout=timeout)
    try:
        info = yield from session.policy.execute(request)
    except (NotFound, Forbidden):  # the write then creates the topic, or fails too
        return False
    if info.get("schema") is None:
        return False
    encoding = info["schema"]["encoding"]
    is_avro_json = encoding == "avro-json" or (encoding == "json" and info.get("is_avro", False))
    return info.get("has_bytes", True) and (converts or not is_avro_json)  # a node of 0.15.0 does not say
