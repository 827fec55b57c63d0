"""Converts the values in the response to a heartbeat to and from text. Parsing raises ``AyderError`` (invalid_request)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

from ayder.broker.sharing.assignments import Assignment, Committer, Stamp, numbers_by_topic
from ayder.http.bounded_cache import WeightedCache
from ayder.http.parsing.params import invalid

T = TypeVar("T")
_CACHED_PARTITIONS: Final = 1 << 18
_assignments: Final = WeightedCache[str, Assignment](_CACHED_PARTITIONS)
"""Every read and heartbeat repeats one."""
_descriptions: Final = WeightedCache[Assignment, tuple[str, dict[int, list[int]]]](_CACHED_PARTITIONS)


def describe_assignment(assignment: Assignment) -> tuple[str, dict[int, list[int]]]:
    """Return an assignment's text, and the numbers of its partitions by topic id. Callers must not change those."""
    description = _descriptions.get(assignment)
    if description is None:
        description = (str(assignment), numbers_by_topic(assignment.uids))
        _descriptions.add(assignment, description, len(assignment.uids))
    return description


def parse_assignment(text: str, parameter: str) -> Assignment:
    assignment = _assignments.get(text)
    if assignment is None:
        assignment = _parsed(Assignment.parse, text, parameter, "assignment")
        _assignments.add(text, assignment, len(assignment.uids) + len(text) // 64)
    return assignment


def parse_sequence(text: str) -> Stamp:
    return _parsed(Stamp.parse, text, "sequence", "sequence")


def parse_committer(text: str) -> Committer:
    return _parsed(Committer.parse, text, "member", "member")


def _parsed(parse: Callable[[str], T], text: str, parameter: str, field: str) -> T:
    try:
        return parse(text)
    except ValueError:
        raise invalid(parameter, f"must be the {field} from the response to a heartbeat, unchanged") from None
