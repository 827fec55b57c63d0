"""``AyderError`` keeps the interface that earlier releases offered."""

from __future__ import annotations

from ayder.model.errors import AyderError, ErrorCode


def test_facts_is_a_writable_alias_of_details() -> None:
    error = AyderError(ErrorCode.TOPIC_NOT_FOUND, "no such topic", topic="orders")
    error.facts["partition"] = 3
    assert error.details == {"topic": "orders", "partition": 3}
    error.facts = {"topic": "payments"}
    assert error.details == {"topic": "payments"}


def test_a_detail_may_be_named_details_or_facts() -> None:
    error = AyderError(code=ErrorCode.INTERNAL, message="failed", details=1, facts=2)
    assert error.facts == {"details": 1, "facts": 2}
