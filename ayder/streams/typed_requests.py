"""Converts decoded JSON to request types, reporting every invalid field and suggesting corrections.

msgspec stops at the first error, so a rejected request is walked a second time, one field at a time. Each error becomes a
``Violation`` with the field's path, such as ``source.topc: unknown field; did you mean source.topic?``. The walk runs on the
event loop, so the constants below limit its work.
"""

from __future__ import annotations

import difflib
from collections import deque
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import islice
from typing import Any, Final, Literal, NamedTuple, get_args, get_origin

import msgspec
from msgspec import Struct

from ayder.formats.struct_types import alternatives, fields_of, is_struct
from ayder.schemas.errors import SpecRefused, Violation

MAX_VIOLATIONS: Final = 100
MAX_ITEMS: Final = 256
"""Maximum number of items in an array of objects."""
_MAX_DEPTH: Final = 20
"""Maximum nesting depth of JSON objects in a request."""
_MAX_EXAMINED: Final = 400
"""Maximum total number of array items to examine. A valid request has fewer, but a 64 KiB body can hold 20,000."""
_MAX_GUESSES: Final = 10
"""Maximum number of suggestions per request. Each search for a similar name takes a fraction of a millisecond."""
_MAX_NAME_CHARACTERS: Final = 64


def typed(body: Any, kind: Any) -> Any:
    """Convert decoded JSON to the type ``kind``, or raise ``SpecRefused`` with up to ``MAX_VIOLATIONS`` errors."""
    try:
        return msgspec.convert(body, kind)
    except msgspec.ValidationError as error:
        violations = first_violations(_Checker(kind).violations(body, kind, ""))
        if not violations:  # the walk has limits, and does not check every constraint
            violations = [Violation("", str(error))]
        raise SpecRefused(violations) from None


def first_violations(violations: Iterable[Violation]) -> list[Violation]:
    """Return the first ``MAX_VIOLATIONS`` errors, followed by a note if there are more."""
    first = list(islice(violations, MAX_VIOLATIONS + 1))
    if len(first) <= MAX_VIOLATIONS:
        return first
    # A request whose only errors are missing fields gets its own error code, which the note must not change.
    only_missing = all(violation.missing for violation in first)
    note = Violation("", f"there are more errors; only the first {MAX_VIOLATIONS} are listed", missing=only_missing)
    return [*first[:MAX_VIOLATIONS], note]


class _Checker:
    """Collects the errors in one rejected request."""

    def __init__(self, request_type: Any) -> None:
        self._request_type = request_type
        self._guesses = 0
        self._examined_items = 0

    def violations(self, value: Any, kind: Any, path: str, depth: int = 0) -> Iterator[Violation]:
        """Yield each mismatch between ``value`` and the type ``kind``. The value is at ``path``, inside ``depth`` objects."""
        shape = _shape(kind)
        if depth > _MAX_DEPTH:
            yield Violation(path, "is nested too deeply")
        elif isinstance(value, dict) and shape.struct is not None:
            yield from self._in_struct(value, shape.struct, path, depth + 1)
        elif isinstance(value, list) and shape.items is not None and not _shape(shape.items).is_plain:
            yield from self._in_array(value, shape.items, path, depth)
        else:
            try:
                msgspec.convert(value, kind)
            except msgspec.ValidationError as error:
                # msgspec's message may end in a path within the value: "Expected `str`, got `int` - at `$[2]`".
                message, _, inner_path = str(error).partition(" - at `$")
                if shape.choices and isinstance(value, str):
                    message = f"must be one of {', '.join(shape.choices)}, not {value[:_MAX_NAME_CHARACTERS]!r}"
                yield Violation(path + inner_path.rstrip("`"), message)

    def _in_array(self, items: list[Any], item_kind: Any, path: str, depth: int) -> Iterator[Violation]:
        if len(items) > MAX_ITEMS:
            yield Violation(path, f"has {len(items)} items, but at most {MAX_ITEMS} are allowed")
        for index, item in enumerate(items[:MAX_ITEMS]):
            self._examined_items += 1
            if self._examined_items > _MAX_EXAMINED:
                break
            yield from self.violations(item, item_kind, f"{path}[{index}]", depth)

    def _in_struct(self, value: dict[str, Any], struct: type[Struct], path: str, depth: int) -> Iterator[Violation]:
        prefix = f"{path}." if path else ""
        known = set()
        for field in fields_of(struct):
            known.add(field.encode_name)
            if field.encode_name in value:
                yield from self.violations(value[field.encode_name], field.type, prefix + field.encode_name, depth)
            elif field.required:
                yield Violation(prefix + field.encode_name, "is required", missing=True)
        for name in islice(sorted(value.keys() - known), MAX_VIOLATIONS + 1):
            shown = str(name)[:_MAX_NAME_CHARACTERS]
            yield Violation(prefix + shown, f"unknown field{self._guess(shown, known, prefix)}")

    def _guess(self, name: str, known: set[str], prefix: str) -> str:
        """Return a message suffix that suggests a similarly named field, here or elsewhere in the request."""
        self._guesses += 1
        if self._guesses > _MAX_GUESSES:
            return ""
        everywhere = _field_paths(self._request_type)
        if name in everywhere:  # the name is right, but in the wrong place
            return f"; did you mean {everywhere[name]}?"
        siblings = {sibling: prefix + sibling for sibling in known}
        for paths in (siblings, everywhere):
            if similar := difflib.get_close_matches(name, paths, n=1, cutoff=0.7):
                return f"; did you mean {paths[similar[0]]}?"
        return ""


@cache
def _field_paths(request: type[Struct]) -> dict[str, str]:
    """Map each field name in a request type, at any depth, to its dotted path. If a name recurs, the least nested one wins."""
    paths: dict[str, str] = {}
    waiting = deque([(request, "")])  # breadth first
    seen = {request}  # a type can contain itself, as a filter's conditions do
    while waiting:
        struct, prefix = waiting.popleft()
        for field in fields_of(struct):
            path = prefix + field.encode_name
            paths.setdefault(field.encode_name, path)
            shape = _shape(field.type)
            inner = shape.struct
            if inner is None:  # it may still be an array of objects
                inner = _shape(shape.items).struct
                path = f"{path}[]"
            if inner is not None and inner not in seen:
                seen.add(inner)
                waiting.append((inner, f"{path}."))
    return paths


class _Shape(NamedTuple):
    """The forms that a type accepts: an object of type ``struct``, an array of ``items``, or a string from ``choices``."""

    struct: type[Struct] | None
    items: Any
    choices: tuple[str, ...]

    @property
    def is_plain(self) -> bool:
        """Whether the type has none of these forms, like ``int``. For such a type, msgspec's own message is good enough."""
        return self.struct is None and self.items is None and not self.choices


def _shape(kind: Any) -> _Shape:
    options = alternatives(kind)  # the members of a union, or just the type itself
    struct = next(filter(is_struct, options), None)
    items = next((get_args(option)[0] for option in options if get_origin(option) is list), None)
    choices = next((get_args(option) for option in options if get_origin(option) is Literal), ())
    return _Shape(struct, items, tuple(map(str, choices)))
