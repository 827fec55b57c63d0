"""Takes an application's type annotations apart, so that a value can be read as each of its fields expects."""

from __future__ import annotations

import dataclasses
from collections import abc
from contextlib import suppress
from functools import lru_cache
from types import NoneType, UnionType
from typing import Annotated, Any, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints, is_typeddict

from ayder.client.typed.values import declared_fields, is_model

REQUIRED: Any = object()
"""The default of a field that has none."""
_UNKNOWN: Any = object()
"""The default of a field that has a factory, which is not called just to see its result."""


class ClassField(NamedTuple):
    keys: dict[str, str]
    """Each name that a schema may have for the field, best first, with the key under which the class then reads it."""
    annotation: Any
    default: Any


def members(annotation: Any) -> list[Any]:
    """Return the types that an annotation allows, including ``NoneType``, without metadata and aliases."""
    origin = get_origin(annotation)
    if origin is Annotated:
        kind, *metadata = get_args(annotation)
        decodes_text = any(hasattr(item, "encoder") for item in metadata)  # as pydantic's ``Base64Bytes`` does
        return [Any] if decodes_text else members(kind)
    if origin in (Union, UnionType):
        return [member for argument in get_args(annotation) for member in members(argument)]
    for attribute in ("__value__", "__supertype__"):  # of a ``type`` statement, and of ``NewType``
        if origin is None and hasattr(annotation, attribute):
            return members(getattr(annotation, attribute))
    return [Any if annotation is object or isinstance(annotation, TypeVar) else annotation]


def value_members(annotation: Any) -> list[Any]:
    return [member for member in members(annotation) if member is not NoneType]


def only_member(annotation: Any) -> Any:
    """Return the one type other than ``None`` that an annotation allows, or ``Any``."""
    allowed = value_members(annotation)
    return allowed[0] if len(allowed) == 1 else Any


def item_annotation(container: Any) -> Any:
    """Return the annotation of a collection's items, or of a mapping's values."""
    origin = get_origin(container)
    arguments = [argument for argument in get_args(container) if argument is not ...]
    if not (isinstance(origin, type) and issubclass(origin, abc.Iterable) and arguments):
        return Any
    return arguments[-1] if issubclass(origin, abc.Mapping) or len(arguments) == 1 else Any


def class_fields(annotation: Any) -> list[ClassField] | None:
    """Return the fields of a class, or ``None`` for any other type."""
    kind = get_origin(annotation) or annotation
    has_own_fields = isinstance(kind, type) and not getattr(kind, "__pydantic_root_model__", False)
    return _class_fields(annotation) if has_own_fields and not kind.__module__.startswith(("builtins", "collections.")) else None


@lru_cache(maxsize=1024)
def _class_fields(annotation: Any) -> list[ClassField] | None:
    kind = get_origin(annotation) or annotation
    if is_model(kind):
        if hasattr(kind, "model_rebuild"):  # it may refer to a class that was defined after it
            kind.model_rebuild(raise_errors=False)
        fields = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", {})
        return [_model_field(name, field) for name, field in fields.items()]

    hints: dict[str, Any] = {}
    with suppress(NameError, TypeError):  # reading the value reports it
        hints = get_type_hints(kind, include_extras=True)
    arguments = dict(zip(getattr(kind, "__parameters__", ()), get_args(annotation), strict=False))
    hints = {name: _specialised(hint, arguments) for name, hint in hints.items()}
    if is_typeddict(kind):
        return [ClassField({name: name}, hint, _UNKNOWN) for name, hint in hints.items()]
    if hasattr(kind, "__struct_fields__"):  # of msgspec
        pairs = zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True)
        return [ClassField({key: key}, hints.get(name, Any), _UNKNOWN) for name, key in pairs]
    fields = declared_fields(kind)
    return [ClassField({field.name: field.name}, hints.get(field.name, Any), _default(field)) for field in fields] or None


def _specialised(hint: Any, arguments: dict[Any, Any]) -> Any:
    """Replace the type variables in the annotation of a generic class's field."""
    if isinstance(hint, TypeVar):
        return arguments.get(hint, Any)
    if get_origin(hint) and (parameters := getattr(hint, "__parameters__", ())):
        return hint[tuple(arguments.get(parameter, Any) for parameter in parameters)]
    return hint


def _default(field: Any) -> Any:
    if isinstance(field, dataclasses.Field):
        if field.default is not dataclasses.MISSING:
            return field.default
        return REQUIRED if field.default_factory is dataclasses.MISSING else _result_of(field.default_factory)
    if hasattr(field.default, "factory"):  # attrs
        return _result_of(field.default.factory)
    return REQUIRED if repr(field.default) == "NOTHING" else field.default


def _result_of(factory: Any) -> Any:
    return factory() if factory in (list, dict) else _UNKNOWN


def _model_field(name: str, field: Any) -> ClassField:
    choices = getattr(field.validation_alias, "choices", [field.validation_alias])
    inputs = [choice for choice in choices if isinstance(choice, str)]
    keys = {alias: alias for alias in (field.serialization_alias, *inputs) if alias}
    if inputs or field.validation_alias is None:  # otherwise it reads a path
        keys.setdefault(name, inputs[0] if inputs else name)
    default = REQUIRED if field.is_required() else _result_of(field.default_factory) if field.default_factory else field.default
    return ClassField(keys, field.rebuild_annotation(), default)
