"""Checks an instance of an application's class before it is sent.

Types and validators can change a value in too many ways to predict, so the instance is read back and compared. Many producers
never read their own classes, so a difference causes only a warning, once for each class. The one error is a masked secret,
because the record would hold asterisks instead of the value.
"""

from __future__ import annotations

import json
import logging
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, time
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypeVar, get_args, get_type_hints
from weakref import WeakSet

from ayder.client.typed.text_bytes import Seen, has_text_bytes
from ayder.client.typed.values import declared_fields, decode, field_names, is_model, to_plain

logger = logging.getLogger("ayder.client")

_MASK: Final = "**********"
_SCALARS: Final = (str, int, float, type(None))
_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)
_to_json = json.JSONEncoder(allow_nan=False).encode
_warned_of_change = WeakSet[type]()


def checked_plain(instance: Any) -> object:
    """Convert an instance like ``to_plain``, and log any warnings. Raises ``ValueError`` if a secret would be masked."""
    kind = type(instance)
    plain = to_plain(instance, _check_model)
    text = _to_json(plain)
    if not is_model(kind):
        _reject_masked_secrets(instance, text)

    if kind not in _warned_of_change and (problem := _read_back_problem(instance, text)):
        _warned_of_change.add(kind)
        logger.warning("%s is sent as plain JSON, although %s", kind.__name__, problem)
    return plain


def _check_model(model: Any, plain: Any) -> None:
    _reject_masked_secrets(model, _to_json(plain))
    kind: Any = type(model)
    if has_text_bytes(kind):
        Seen.has_text_bytes = True


def model_with_text_bytes(value: object) -> type | None:
    """Return the class of an outermost pydantic model in a value that writes ``bytes`` as text, if there is one."""
    for path, item, _ in _contents(value):
        kind: Any = type(item)
        if is_model(kind) and has_text_bytes(kind) and not any(is_model(owner) for owner, _ in path):
            return type(item)
    return None


# -- the contents of an instance ----------------------------------------------------------------------------------
_Path = tuple[tuple[type, str], ...]
"""The classes and field names that lead to a value."""


class _Traits(NamedTuple):
    """The properties of a class that the checks depend on."""

    is_secret: bool
    sent_fields: list[str]
    generated_fields: list[str]
    """The fields that a post-init method sets, whatever the JSON says."""


@lru_cache(maxsize=1024)
def _traits_of(kind: Any) -> _Traits:
    excluded = [name for name, field in _model_fields(kind).items() if field.exclude]
    has_post_init = hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__")
    return _Traits(
        is_secret=hasattr(kind, "get_secret_value"),
        sent_fields=[name for name in field_names(kind) or () if name not in excluded],
        generated_fields=[field.name for field in declared_fields(kind) if has_post_init and not field.init],
    )


def _model_fields(kind: Any) -> dict[str, Any]:
    return getattr(kind, "model_fields", {}) if is_model(kind) else {}


def _contents(instance: Any) -> Iterator[tuple[_Path, Any, _Traits]]:
    """Yield an instance and the objects that are sent with it, apart from JSON's own scalars and containers."""
    pending: list[tuple[_Path, Any]] = [((), instance)]
    seen: set[int] = set()  # a serializer may hide a cycle
    while pending:
        path, value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))

        if isinstance(value, dict):
            value = [*value, *value.values()]
        if isinstance(value, _COLLECTIONS):
            pending += [(path, item) for item in value if not isinstance(item, _SCALARS)]
            continue

        kind: Any = type(value)
        traits = _traits_of(kind)
        yield path, value, traits
        for name in traits.sent_fields:
            if not isinstance(item := _field_value(value, name), _SCALARS):
                pending.append(((*path, (kind, name)), item))


def _field_value(instance: Any, name: str) -> Any:
    try:
        return instance.__dict__[name]  # getattr would warn if pydantic knows the field as deprecated
    except (AttributeError, KeyError):
        return getattr(instance, name, None)


# -- secrets ------------------------------------------------------------------------------------------------------
def _reject_masked_secrets(instance: Any, text: str) -> None:
    """Raise ``ValueError`` if ``text`` has a mask in place of one of the instance's secrets.

    A serializer may reveal a secret. A field that accepts any value is plain JSON, like a dict, and is left to the warning.
    """
    for path, value, traits in _contents(instance):
        if not traits.is_secret:
            continue
        masks = {_MASK, str(value)} - {""}
        is_masked = any(json.dumps(mask) in text for mask in masks)
        is_typed = not any(_accepts_anything(_annotation(owner, name)) for owner, name in path)
        if is_masked and is_typed and _read_back_problem(instance, text):
            field = ".".join(name for _, name in path)
            raise ValueError(
                f"this {type(instance).__name__} was not sent, because the secret in {field} would be masked: "
                "exclude the field, or reveal it with a serializer"
            )


def _annotation(kind: Any, name: str) -> Any:
    if field := _model_fields(kind).get(name):
        return field.annotation
    with suppress(NameError, TypeError):
        return get_type_hints(kind).get(name, Any)
    return Any


def _accepts_anything(annotation: Any) -> bool:
    if annotation in (Any, object, dict, list, tuple) or isinstance(annotation, TypeVar):
        return True
    return any(map(_accepts_anything, get_args(annotation)))


# -- reading back -------------------------------------------------------------------------------------------------
def _read_back_problem(instance: Any, text: str) -> str:
    """Return why a reader of ``text`` may not get an equal instance, or an empty string."""
    kind = getattr(instance, "__orig_class__", type(instance))
    if getattr(kind, "__parameters__", ()):  # a generic class, whose type arguments only the reader knows
        return ""
    # Building a copy of such a class could change the values that follow, for example by using up a serial number.
    for _, value, traits in _contents(instance):
        if names := traits.generated_fields:
            return f"{', '.join(names)} may be read back changed, because {type(value).__name__} sets it after __init__"

    try:
        copy = decode(text.encode(), kind)
        if _is_same(copy, instance):
            return ""
        read = _field_values(copy)
        changed = [name for name, item in _field_values(instance).items() if not _is_same(read.get(name), item)]
    except Exception as error:
        return f"it cannot be read back: {_without_values(error)}"
    return f"{', '.join(changed) or 'it'} would be read back changed"


def _without_values(error: Any) -> str:
    """Describe an error. Pydantic's own message quotes the input, which does not belong in a log."""
    if not hasattr(error, "error_count"):
        return str(error)
    first = error.errors()[0]
    return f"{'.'.join(map(str, first['loc']))}: {first['msg']}"


def _field_values(instance: Any) -> dict[str, Any]:
    values = {name: _field_value(instance, name) for name in field_names(type(instance)) or ()}
    return values | (getattr(instance, "__pydantic_extra__", None) or {})


def _is_same(first: Any, second: Any) -> bool:
    """Compare like ``==``, except that instances of a class that does not define it are compared by their fields."""
    if first == second or type(first) is not type(second):
        return bool(first == second)
    if isinstance(first, datetime | time):  # a local time during a clock change equals no time in another zone
        return bool(first.isoformat() == second.isoformat())
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(map(_is_same, first, second))
    if isinstance(first, dict):
        return first.keys() == second.keys() and all(_is_same(item, second[key]) for key, item in first.items())

    has_fields = field_names(type(first)) is not None
    has_same_private = getattr(first, "__pydantic_private__", None) == getattr(second, "__pydantic_private__", None)
    return has_fields and has_same_private and _is_same(_field_values(first), _field_values(second))
