"""The name that a client probably meant when it named a topic that does not exist.

Owns: which names are near. Must not know: which call it was. Only topics that the token may describe are proposed.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from ayder.http.auth import DESCRIBE, Principal
from ayder.http.misspelt import is_slip
from ayder.model.errors import AyderError, ErrorCode

__all__ = ["with_near_topic"]

_MOST_COMPARED: Final = 300
"""A client that waits for its topic asks again and again, so this has to cost next to nothing."""
_LEAST_LETTERS: Final = 3


def with_near_topic(error: AyderError, topics: Iterable[str], principal: Principal) -> AyderError:
    """The same error; where a topic was not found and another one differs by a slip or by case, it says so."""
    given = error.details.get("topic")
    if error.code is not ErrorCode.TOPIC_NOT_FOUND or not isinstance(given, str) or len(given) < _LEAST_LETTERS:
        return error
    wanted = given.lower().encode()
    ends = given[0].lower(), given[-1].lower()
    for name in islice(topics, _MOST_COMPARED):
        if abs(len(name) - len(given)) > 1 or (name[0].lower() != ends[0] and name[-1].lower() != ends[1]):
            continue  # a slip leaves one end as it was
        there = name.lower().encode()
        if (there == wanted or is_slip(wanted, there)) and principal.allows(DESCRIBE, name):
            return AyderError(error.code, f"{error.message}; did you mean {name!r}?", **error.details)
    return error
