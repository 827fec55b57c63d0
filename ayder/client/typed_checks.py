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
from typing import Any, Final, TypeVar, get_args, get_type_hints
from weakref import WeakSet

from ayder.client.model_aliases import with_input_names
from ayder.client.typed_values import declared_fields, decode, field_names, is_model, to_plain

logger = logging.getLogger("ayder.client")

_MASK: Final = "**********"
_warned_of_change = WeakSet[type]()
_warned_of_aliases = WeakSet[type]()


def checked_plain(instance: Any) -> object:
    """Convert an instance like ``to_plain``, and log any warnings. Raises ``ValueError`` if a secret would be masked."""
    kind = type(instance)
    plain = to_plain(instance, _check_model)
    text = json.dumps(plain, allow_nan=False)
    if not is_model(kind):
        _reject_masked_secrets(instance, text)

    if kind not in _warned_of_change and (problem := _read_back_problem(instance, text)):
        _warned_of_change.add(kind)
        logger.warning("%s is sent as plain JSON, although %s", kind.__name__, problem)
    return plain


def _check_model(model: Any, plain: Any) -> None:
    kind = type(model)
    text = json.dumps(plain)
    _reject_masked_secrets(model, text)

    with suppress(RecursionError):
        if kind not in _warned_of_aliases and with_input_names(text.encode(), kind):
            _warned_of_aliases.add(kind)
            logger.warning(
                "%s has a field whose serialization alias differs from its validation alias. "
                "Clients older than 0.6.0 misread such a field, so upgrade the readers first",
                kind.__name__,
            )


# -- secrets ------------------------------------------------------------------------------------------------------
def _reject_masked_secrets(instance: Any, text: str) -> None:
    """Raise ``ValueError`` if ``text`` has a mask in place of one of the instance's secrets.

    A serializer may reveal a secret. A field that accepts any value is plain JSON, like a dict, and is left to the warning.
    """
    for path, value in _contents(instance):
        if not hasattr(type(value), "get_secret_value"):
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


def _contents(instance: Any) -> Iterator[tuple[tuple[tuple[type, str], ...], Any]]:
    """Yield an instance and the objects that are sent with it, each with the classes and field names that lead to it."""
    pending: list[tuple[tuple[tuple[type, str], ...], Any]] = [((), instance)]
    seen = set[int]()  # a serializer may hide a cycle
    while pending:
        path, value = pending.pop()
        if value is None or isinstance(value, str | int | float) or id(value) in seen:
            continue
        seen.add(id(value))
        yield path, value

        kind = type(value)
        if isinstance(value, dict):
            pending += [(path, item) for item in (*value, *value.values())]
        elif isinstance(value, list | tuple | set | frozenset | deque):
            pending += [(path, item) for item in value]
        else:
            excluded = [name for name, field in _model_fields(kind).items() if field.exclude]
            pending += [((*path, (kind, name)), item) for name, item in _field_values(value).items() if name not in excluded]


def _model_fields(kind: Any) -> dict[str, Any]:
    return getattr(kind, "model_fields", {}) if is_model(kind) else {}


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
    for _, value in _contents(instance):
        if names := _generated_fields(type(value)):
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


def _generated_fields(kind: Any) -> list[str]:
    """Return the fields that a class sets in its post-init method, whatever the JSON says."""
    if not (hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__")):
        return []
    return [field.name for field in declared_fields(kind) if not field.init]


def _without_values(error: Any) -> str:
    """Describe an error. Pydantic's own message quotes the input, which does not belong in a log."""
    if not hasattr(error, "error_count"):
        return str(error)
    first = error.errors()[0]
    return f"{'.'.join(map(str, first['loc']))}: {first['msg']}"


def _field_values(instance: Any) -> dict[str, Any]:
    names = field_names(type(instance)) or ()
    if hasattr(type(instance), "__pydantic_extra__"):  # getattr would warn of a deprecated field
        return {name: vars(instance).get(name) for name in names} | (instance.__pydantic_extra__ or {})
    return {name: getattr(instance, name, None) for name in names}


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
