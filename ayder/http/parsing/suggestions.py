"""Suggests what a client meant by an unknown parameter, field, path or topic name.

A typo is one extra, missing or changed letter, or two adjacent letters swapped.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from difflib import SequenceMatcher
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple

from ayder.broker.state.topics import TopicCatalogue, no_such_topic
from ayder.http.authentication.auth import DESCRIBE, Principal
from ayder.model.errors import AyderError, ErrorCode

OWN_DELAY_PREFIX: Final = b"ayder-del"
"""The start of the headers that delay a record, and of their likely misspellings."""
_DELAY_NAME: Final = re.compile(
    rb"(delay(ed|by|for|until)?|deliver(y)?(after|at|in|delay|time))(ms|millis(econds)?|s|secs?|seconds)?"
)
_MIN_SIMILARITY: Final = 0.7
"""The share of their letters that two names must have in common. ``ttl`` and ``ttl_ms`` have 0.75."""
_MAX_NAME_LENGTH: Final = 64
_MIN_TOPIC_LETTERS: Final = 3
_MAX_TOPICS: Final = 300
"""Maximum number of topics to compare. Clients poll for topics that do not exist yet, so the search must be cheap."""
_MAX_SEGMENTS: Final = 8
_BUDGET: Final = 2
"""Maximum cost of the differences between a path and a suggestion. A typo or a missing path parameter costs 1. An extra segment
or a missing literal segment costs 2."""


def is_typo(given: bytes, right: bytes) -> bool:
    """Return whether ``given`` differs from ``right`` by exactly one typo."""
    if given == right or abs(len(given) - len(right)) > 1:
        return False
    at = 0
    while given[at : at + 1] == right[at : at + 1]:
        at += 1
    wrong = given[at:]
    wanted = right[at:]
    swapped = wrong[:2] == wanted[1::-1] and wrong[2:] == wanted[2:]
    return swapped or wrong[1:] == wanted or wrong == wanted[1:] or wrong[1:] == wanted[1:]


def nearest_name(given: str, known: Iterable[str]) -> str | None:
    """Return the known name that is most like an unknown one, or ``None`` if none is close. Of equals, the first wins."""
    letters = _letters(given[:_MAX_NAME_LENGTH].encode(errors="replace"))
    similarities = {name: _similarity(letters, _letters(name.encode())) for name in known}
    close = [name for name, similarity in similarities.items() if similarity >= _MIN_SIMILARITY]
    return max(close, key=similarities.__getitem__, default=None)


def _similarity(given: bytes, known: bytes) -> float:
    similarity = SequenceMatcher(None, given, known).ratio()
    if is_typo(given, known) or (is_delay_name(given) and is_delay_name(known)):
        return max(similarity, _MIN_SIMILARITY)
    return similarity


def is_delay_name(name: bytes) -> bool:
    """Return whether a name is one that people give to a delay, such as ``delay``, ``delayMs`` or ``deliver_after``."""
    return _DELAY_NAME.fullmatch(_letters(name)) is not None


def _letters(name: bytes) -> bytes:
    """Normalise a name, so that ``ttl_ms``, ``ttlMs`` and ``TTL-MS`` compare equal."""
    return name.lower().translate(None, b"-_")


@lru_cache(256)
def suggest_path(templates: tuple[str, ...], path: bytes) -> str | None:
    """Return the route template that is closest to an unknown path, or ``None`` if none is close."""
    given = [segment for segment in path.split(b"/") if segment]
    if len(given) > _MAX_SEGMENTS:
        return None
    fits = {}
    for template in dict.fromkeys(templates):
        fit = _fit(template.encode().strip(b"/").split(b"/"), given, _BUDGET)
        if fit is not None and fit.matched_segments:
            fits[template] = fit
    return max(fits, key=fits.__getitem__, default=None)


class _Fit(NamedTuple):
    """How closely a path resembles a route template. A greater value is a closer fit."""

    budget_left: int
    matched_segments: int


def _fit(template: Sequence[bytes], given: Sequence[bytes], budget: int) -> _Fit | None:
    """Compare the segments of a path with those of a template. Return ``None`` if the differences cost more than ``budget``.

    Any segment may be missing from the path, except the template's last literal one, which identifies the operation.
    """
    if budget < 0:
        return None
    if not template:
        budget -= 2 * len(given)
        return _Fit(budget, 0) if budget >= 0 else None
    first = template[0]
    rest = template[1:]
    if first.endswith(b"*}"):
        return _Fit(budget, 0)
    fits = []
    if _is_parameter(first):
        fits.append(_fit(rest, given, budget - 1))  # the parameter is missing
    elif not all(map(_is_parameter, rest)):
        fits.append(_fit(rest, given, budget - 2))  # the literal segment is missing
    if given:
        fits.append(_fit(template, given[1:], budget - 2))  # the path has an extra segment
        if _is_parameter(first):
            fits.append(_fit(rest, given[1:], budget))
        elif first == given[0] or is_typo(given[0], first):
            cost = 0 if first == given[0] else 1
            if fit := _fit(rest, given[1:], budget - cost):
                fits.append(_Fit(fit.budget_left, fit.matched_segments + 1))
    return max(filter(None, fits), default=None)


def _is_parameter(segment: bytes) -> bool:
    return segment.startswith(b"{")


def with_topic_suggestion(error: AyderError, catalogue: TopicCatalogue, principal: Principal) -> AyderError:
    """Add a suggestion to a topic_not_found error if a topic differs only by a typo or by case.

    Only topics that the principal may describe are suggested. The name of a deleted topic was no typo, so its error is
    returned unchanged, as are other errors.
    """
    given = error.details.get("topic")
    if error.code is not ErrorCode.TOPIC_NOT_FOUND or not isinstance(given, str) or len(given) < _MIN_TOPIC_LETTERS:
        return error
    if error.message != no_such_topic(given).message or any(name == given for _, name in catalogue.deleted):
        return error
    wanted = given.lower().encode()
    ends = given[0].lower(), given[-1].lower()
    for name in islice(catalogue.by_name, _MAX_TOPICS):
        if abs(len(name) - len(given)) > 1 or (name[0].lower() != ends[0] and name[-1].lower() != ends[1]):
            continue  # a single typo leaves the first or the last letter unchanged
        candidate = name.lower().encode()
        if name == given:
            return error  # the topic exists, so the error is about its topic_id
        if (candidate == wanted or is_typo(wanted, candidate)) and principal.allows(DESCRIBE, name):
            return AyderError(error.code, f"{error.message}; did you mean {name!r}?", **error.details)
    return error
