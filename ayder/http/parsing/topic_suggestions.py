"""Suggests a similar topic name when a topic is not found. Only topics that the token may describe are suggested."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from ayder.http.auth import DESCRIBE, Principal
from ayder.http.parsing.suggestions import is_typo
from ayder.model.errors import AyderError, ErrorCode

_MAX_COMPARED: Final = 300
"""Maximum number of topics to compare. Clients poll for topics that do not exist yet, so the search must be cheap."""
_MIN_LETTERS: Final = 3


def with_topic_suggestion(error: AyderError, topics: Iterable[str], principal: Principal) -> AyderError:
    """Add a suggestion to a topic_not_found error if a topic differs only by a typo or by case. Return other errors as is."""
    given = error.details.get("topic")
    if error.code is not ErrorCode.TOPIC_NOT_FOUND or not isinstance(given, str) or len(given) < _MIN_LETTERS:
        return error
    wanted = given.lower().encode()
    ends = given[0].lower(), given[-1].lower()
    for name in islice(topics, _MAX_COMPARED):
        if abs(len(name) - len(given)) > 1 or (name[0].lower() != ends[0] and name[-1].lower() != ends[1]):
            continue  # a single typo leaves the first or the last letter unchanged
        there = name.lower().encode()
        if (there == wanted or is_typo(wanted, there)) and principal.allows(DESCRIBE, name):
            return AyderError(error.code, f"{error.message}; did you mean {name!r}?", **error.details)
    return error
