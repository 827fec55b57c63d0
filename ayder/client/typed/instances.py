"""Builds an application's instance from an exported value.

That is parsed JSON which may also hold bytes, decimals, NaN and finished members of a union, so ``values.decode`` cannot read it.
"""

from __future__ import annotations

from collections import abc
from contextlib import suppress
from typing import Any, get_args, get_origin

import msgspec

from ayder.client.typed.annotations import class_fields, item_annotation, members, value_members
from ayder.client.typed.model_aliases import parsed_with_input_names
from ayder.client.typed.values import as_value_error, declared_fields, decode, decode_nested_model, is_model, models_in


class _FinishedList(list[Any]):
    """A list that is already the value of a union, unlike one whose items must still be converted."""


class _FinishedDict(dict[Any, Any]):
    """Likewise a dict, which could otherwise be taken for the fields of a class."""


def finished_member(exported: Any, member: Any) -> Any:
    """Convert a value to one member of a union, which ``convert`` then keeps. Raises ``ValueError``."""
    value = convert(exported, member)
    if type(value) is list:
        return _FinishedList(value)
    return _FinishedDict(value) if type(value) is dict else value


def convert(exported: Any, into: Any) -> Any:
    """Raises ``ValueError``."""
    try:
        if isinstance(into, type) and is_model(into) and not isinstance(exported, into):
            model: Any = into
            return model.__pydantic_validator__.validate_python(parsed_with_input_names(exported, model), strict=False)
        with suppress(TypeError, KeyError):  # msgspec supports neither a union of classes nor a field without a type
            if not models_in(into):
                return msgspec.convert(exported, into, str_keys=True, dec_hook=decode_nested_model)
        return _convert_parts(exported, into)
    except Exception as error:  # a validator may raise anything
        raise as_value_error(error, into) from error.__cause__


def _convert_parts(exported: Any, into: Any) -> Any:
    """Convert one level of a type that msgspec does not support as a whole."""
    if isinstance(exported, _FinishedList | _FinishedDict):
        return exported.copy()  # a plain one
    if type(exported) in (tuple, set, frozenset, *members(into)):  # parsed JSON has none of the first three
        return exported
    allowed = value_members(into)
    if len(allowed) == 1 and allowed[0] is not into:
        return convert(exported, allowed[0])

    origin: Any = get_origin(into) or into
    if isinstance(exported, dict) and declared_fields(origin):
        annotations = {key: field.annotation for field in class_fields(into) or () for key in field.keys}
        given = [field for field in declared_fields(origin) if field.init and field.name in exported]
        return origin(**{getattr(f, "alias", f.name): convert(exported[f.name], annotations[f.name]) for f in given})
    if isinstance(exported, dict) and origin in (dict, abc.Mapping):
        key_type, item_type = get_args(into)
        keys = msgspec.convert(dict.fromkeys(exported), origin[key_type, None], str_keys=True)
        return {key: convert(item, item_type) for key, item in zip(keys, exported.values(), strict=True)}
    if isinstance(exported, list) and len(allowed) == 1 and (item_type := item_annotation(into)) is not Any:
        items = [convert(item, item_type) for item in exported]
        return origin(items) if origin in (tuple, set, frozenset) else items
    return decode(msgspec.json.encode(exported), into)
