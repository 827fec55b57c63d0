"""Detects misspelt query parameters and paths, and suggests the intended ones.

A typo is one extra, missing or changed letter, or two adjacent letters swapped. Typos are detected only for parameters of at
least five letters, because shorter names are too similar to each other. Parameters that affect the result of a write are also
recognised in other naming styles (``idempotencyKey``) and without their unit (``ttl``). Other variants, such as ``timeout``,
are harmless to ignore.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

PARAMETERS: Final = frozenset(
    b"ack after after_b64 cas consistency cursor decimal deliver_after_ms deliver_at dry_run encoding end_marker end_offset epoch"
    b" format forward from group idempotency_key key key_b64 key_field lease_ms limit max_bytes metadata missing offset"
    b" partition prefetch prefix problems raw raw_key receipt redirect since sizes skip_lost start_event state ticket"
    b" timeout_ms timing topic topic_id ttl_ms until values version wait_ms watch worker Action durable"
    b" linearizable_timeout_ms".split()
)
"""All query parameters, followed by those that only the C implementation has. None of them is treated as a typo."""
_UNSAFE_TO_IGNORE: Final = frozenset(b"cas idempotency_key key key_field ttl_ms".split())
"""Parameters that are dangerous to ignore: a retry could apply twice, or a key could be overwritten or never expire."""
OWN_DELAY_PREFIX: Final = b"ayder-del"
"""The start of the headers that delay a record, and of their likely misspellings."""
_DELAY_NAME: Final = re.compile(
    rb"(delay(ed|by|for|until)?|deliver(y)?(after|at|in|delay|time))(ms|millis(econds)?|s|secs?|seconds)?"
)
_MIN_LETTERS: Final = 5
_LONGEST: Final = max(map(len, PARAMETERS)) + 1
_MAX_SEGMENTS: Final = 8
_BUDGET: Final = 2
"""Maximum edit cost between a path and a suggestion: one extra or missing fixed segment, or two misspelt ones."""


def is_typo(given: bytes, right: bytes) -> bool:
    """Return whether ``given`` differs from ``right`` by exactly one typo."""
    if given == right or abs(len(given) - len(right)) > 1:
        return False
    at = 0
    while given[at : at + 1] == right[at : at + 1]:
        at += 1
    wrong, wanted = given[at:], right[at:]
    swapped = wrong[:2] == wanted[1::-1] and wrong[2:] == wanted[2:]
    return swapped or wrong[1:] == wanted or wrong == wanted[1:] or wrong[1:] == wanted[1:]


def suggest_parameters(name: bytes) -> tuple[bytes, ...]:
    """Return the parameters of which an unknown name may be a misspelling."""
    return _suggest_parameters(name) if len(name) <= _LONGEST else ()


@lru_cache(1024)
def _suggest_parameters(name: bytes) -> tuple[bytes, ...]:
    letters = _letters(name)
    return tuple(
        right
        for right in sorted(PARAMETERS)
        if (len(right) >= _MIN_LETTERS and is_typo(name, right))
        or (right in _UNSAFE_TO_IGNORE and letters in (_letters(right), _letters(right.removesuffix(b"_ms"))))
    )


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
    found = []
    for template in dict.fromkeys(templates):
        fit = _fit(template.encode().strip(b"/").split(b"/"), given, _BUDGET)
        if fit is not None and fit[1]:
            found.append((fit, template))
    return max(found, key=lambda one: one[0])[1] if found else None


def _fit(wanted: Sequence[bytes], given: Sequence[bytes], budget: int) -> tuple[int, int] | None:
    """Compare a path with a route template, allowing differences that cost at most ``budget``.

    Return the remaining budget and the number of matched fixed segments, or ``None`` if the path is too different. A path
    parameter may be missing. So may any fixed segment except the last, which identifies the operation.
    """
    if budget < 0:
        return None
    if not wanted:
        return (budget - 2 * len(given), 0) if budget >= 2 * len(given) else None
    first, is_name = wanted[0], _is_name(wanted[0])
    if first.endswith(b"*}"):
        return budget, 0
    tries = []
    if is_name or not all(map(_is_name, wanted[1:])):
        tries.append(_fit(wanted[1:], given, budget - (1 if is_name else 2)))
    if given:
        tries.append(_fit(wanted, given[1:], budget - 2))
    if given and is_name:
        tries.append(_fit(wanted[1:], given[1:], budget))
    elif given and (first == given[0] or is_typo(given[0], first)):
        rest = _fit(wanted[1:], given[1:], budget - (first != given[0]))
        tries.append(rest and (rest[0], rest[1] + 1))
    return max((one for one in tries if one is not None), default=None)


def _is_name(segment: bytes) -> bool:
    return segment.startswith(b"{")
