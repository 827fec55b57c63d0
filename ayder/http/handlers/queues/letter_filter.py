"""Selects the dead letters for a redrive or a discard."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from ayder.broker.queues.dead_lettering import dead_letters
from ayder.broker.queues.dead_lettering.dead_letters import LeasedRecord
from ayder.http.handlers.queues.jobs import JobIds, positions_of
from ayder.http.parsing.params import invalid
from ayder.schemas.errors import Undecodable, check_json_complexity
from ayder.streams.fields.expressions import predicate
from ayder.streams.spec import Condition

_FIELDS: Final = ("key", "value", "reason", "attempts", "partition", "offset")


def letter_filter(conditions: list[Condition], jobs: JobIds | None) -> Callable[[LeasedRecord], bool]:
    """Return a predicate for the dead letters that satisfy all ``conditions`` and belong to one of ``jobs``, if given.

    Raises ``AyderError`` (invalid_request) for a condition that cannot be meant, because it would select all or none.
    """
    _check(conditions)
    passes = predicate(conditions) if conditions else None
    wanted = set(positions_of(jobs or ()))

    def is_chosen(letter: LeasedRecord) -> bool:
        if wanted and (letter.number(dead_letters.PARTITION), letter.number(dead_letters.OFFSET)) not in wanted:
            return False
        return passes is None or passes(_as_object(letter))

    return is_chosen


def _check(conditions: Iterable[Condition]) -> None:
    for condition in conditions:
        if [] in (condition.all, condition.any):
            raise invalid("filter", "all and any need at least one condition")
        for path in filter(None, (condition.field, condition.value_field)):
            name = path.partition(".")[0]
            if name not in _FIELDS:
                raise invalid("filter", f"a dead letter has no field {name!r}, only {', '.join(_FIELDS)}; try value.{path}")
        _check([*(condition.all or ()), *(condition.any or ()), *([condition.not_] if condition.not_ else ())])


def _as_object(letter: LeasedRecord) -> dict[str, Any]:
    """Return the object against which a redrive filter is evaluated for a dead letter."""
    try:
        check_json_complexity(letter.value)
        value = msgspec.json.decode(letter.value)
    except (Undecodable, msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        value = letter.value.decode("utf-8", "replace")
    return {
        "key": letter.key.decode("utf-8", "replace"),
        "value": value,
        "reason": letter.origin.get(dead_letters.REASON, ""),
        "attempts": letter.number(dead_letters.ATTEMPTS),
        "partition": letter.number(dead_letters.PARTITION),
        "offset": letter.number(dead_letters.OFFSET),
    }
