"""Converts decoded JSON to request types, reporting every invalid field and suggesting corrections.

msgspec stops at the first error, so a rejected request is walked a second time, one field at a time.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import islice
from types import UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
from msgspec import Struct

from ayder.schemas.errors import SpecRefused, Violation

MAX_MISTAKES: Final = 100
MAX_ITEMS: Final = 256
"""Maximum number of items in an array of objects."""
_MAX_OBJECTS: Final = 20
"""Maximum nesting depth of objects, counting conditions and the objects that enclose them."""
_MAX_EXAMINED: Final = 400
"""Maximum total number of array items to examine. A valid request has fewer, but a 64 KiB body can hold 20,000."""
_MAX_GUESSES: Final = 10
"""Maximum number of suggestions per request. Each search for a similar name takes a fraction of a millisecond."""
_MAX_NAME_CHARACTERS: Final = 64


def typed(body: Any, kind: Any) -> Any:
    """Convert decoded JSON to the type ``kind``, or raise ``SpecRefused`` with up to ``MAX_MISTAKES`` errors."""
    try:
        return msgspec.convert(body, kind)
    except msgspec.ValidationError as error:
        mistakes = first_mistakes(_Reader(kind).mistakes(body, kind, ""))
        raise SpecRefused(mistakes or [Violation("", str(error))]) from None


def first_mistakes(mistakes: Iterable[Violation]) -> list[Violation]:
    """Return the first ``MAX_MISTAKES`` errors, followed by a note if there are more."""
    first = list(islice(mistakes, MAX_MISTAKES + 1))
    if len(first) > MAX_MISTAKES:
        only_missing = all(one.missing for one in first)
        first[MAX_MISTAKES:] = [Violation("", f"there are more errors; only the first {MAX_MISTAKES} are listed", only_missing)]
    return first


class _Reader:
    """Collects the errors in one rejected request, whose type is ``request``."""

    def __init__(self, request: Any) -> None:
        self._request = request
        self._guesses = self._examined = 0

    def mistakes(self, value: Any, kind: Any, path: str, objects: int = 0) -> Iterator[Violation]:
        """Yield the places where a value does not match its type. ``objects`` is the current nesting depth."""
        struct, items, choices = _parts(kind)
        if objects > _MAX_OBJECTS:
            yield Violation(path, "is nested too deeply")
        elif struct is not None and isinstance(value, dict):
            yield from self._in_struct(value, struct, path, objects + 1)
        elif items is not None and isinstance(value, list) and any(_parts(items)):
            if len(value) > MAX_ITEMS:
                yield Violation(path, f"has {len(value)} items, but at most {MAX_ITEMS} are allowed")
            for at, each in enumerate(value[:MAX_ITEMS]):
                self._examined += 1
                if self._examined > _MAX_EXAMINED:
                    break
                yield from self.mistakes(each, items, f"{path}[{at}]", objects)
        else:
            try:
                msgspec.convert(value, kind)
            except msgspec.ValidationError as error:
                text, _, inner = str(error).partition(" - at `$")
                if choices and isinstance(value, str):
                    text = f"must be one of {', '.join(choices)}, not {value[:_MAX_NAME_CHARACTERS]!r}"
                yield Violation(path + inner.rstrip("`"), text)

    def _in_struct(self, value: dict[str, Any], struct: type[Struct], path: str, objects: int) -> Iterator[Violation]:
        hints = _hints(struct)
        dot = f"{path}." if path else ""
        known = set()
        for field in _fields(struct):
            known.add(field.encode_name)
            if field.encode_name in value:
                yield from self.mistakes(value[field.encode_name], hints[field.name], dot + field.encode_name, objects)
            elif field.required:
                yield Violation(dot + field.encode_name, "is required", missing=True)
        for name in islice(sorted(value.keys() - known), MAX_MISTAKES + 1):
            shown = str(name)[:_MAX_NAME_CHARACTERS]
            yield Violation(dot + shown, f"unknown field{self._guess(shown, known, dot)}")

    def _guess(self, name: str, known: set[str], dot: str) -> str:
        """Return a message suffix that suggests a similarly named field, here or elsewhere in the request."""
        self._guesses += 1
        if self._guesses > _MAX_GUESSES:
            return ""
        everywhere = _places(self._request)
        if name in everywhere:
            return f"; did you mean {everywhere[name]}?"
        for places in ({one: dot + one for one in known}, everywhere):
            similar = difflib.get_close_matches(name, places, n=1, cutoff=0.7)
            if similar:
                return f"; did you mean {places[similar[0]]}?"
        return ""


@cache
def _fields(struct: type[Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    return msgspec.structs.fields(struct)


@cache
def _hints(struct: type[Struct]) -> dict[str, Any]:
    return get_type_hints(struct, include_extras=True)


@cache
def _places(request: type[Struct]) -> dict[str, str]:
    """Map each field name in a request type to its outermost path. Each nested type is visited once."""
    found: dict[str, str] = {}
    waiting, seen = [(request, "")], {request}
    for struct, dot in waiting:
        for field in msgspec.structs.fields(struct):
            found.setdefault(field.encode_name, dot + field.encode_name)
            inner, items, _ = _parts(_hints(struct)[field.name])
            many = "[]" if inner is None else ""
            inner = inner or (None if items is None else _parts(items)[0])
            if inner is not None and inner not in seen:
                seen.add(inner)
                waiting.append((inner, f"{dot}{field.encode_name}{many}."))
    return found


def _parts(kind: Any) -> tuple[type[Struct] | None, Any, tuple[str, ...]]:
    """Split a type annotation into its struct type, its array item type and its allowed string literals."""
    origin = get_origin(kind)
    if origin is Annotated:
        return _parts(get_args(kind)[0])
    if origin is list:
        return None, get_args(kind)[0], ()
    if origin is Literal:
        return None, None, tuple(str(each) for each in get_args(kind))
    if origin in (Union, UnionType):
        found = [_parts(each) for each in get_args(kind)]
        struct = next((struct for struct, _, _ in found if struct), None)
        return struct, next((items for _, items, _ in found if items), None), next((texts for *_, texts in found if texts), ())
    return (kind, None, ()) if isinstance(kind, type) and issubclass(kind, Struct) else (None, None, ())
