"""Parses the values that a member has from the response to a heartbeat. Each function raises ``AyderError`` (invalid_request)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from ayder.broker.sharing.assignments import Assignment, Committer, Stamp
from ayder.http.parsing.params import invalid

T = TypeVar("T")


def parse_assignment(text: str, parameter: str) -> Assignment:
    return _parsed(Assignment.parse, text, parameter, "assignment")


def parse_sequence(text: str) -> Stamp:
    return _parsed(Stamp.parse, text, "sequence", "sequence")


def parse_committer(text: str) -> Committer:
    return _parsed(Committer.parse, text, "member", "member")


def _parsed(parse: Callable[[str], T], text: str, parameter: str, field: str) -> T:
    try:
        return parse(text)
    except ValueError:
        raise invalid(parameter, f"must be the {field} from the response to a heartbeat, unchanged") from None
