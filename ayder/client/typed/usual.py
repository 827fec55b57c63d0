"""Recognises the values that a class reads correctly as they are stored, so that most typed reads need no ``Exporter``.

``usual_check`` builds a type that msgspec decodes only from such values. It is as small as possible, because msgspec skips the
rest quickly. A field is left out if msgspec would reject its other spellings anyway, as it rejects an integer for a ``datetime``.
Pydantic takes more, and a field with a default takes anything under another name.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import date
from typing import Annotated, Any, Final, Literal, Union, get_origin

import msgspec

from ayder.client.typed import scalars
from ayder.client.typed.annotations import REQUIRED, ClassField, class_fields, item_annotation, only_member
from ayder.client.typed.exported import (
    CLASSES,
    MISMATCH,
    STORED_AS_BYTES,
    Exporter,
    Type,
    allows_none,
    matching_fields,
    takes_numbers,
)
from ayder.client.typed.values import is_model

_NEVER: Final = Annotated[str, msgspec.Meta(min_length=1 << 30)]
"""A type that no stored value has."""
_MAX_SEARCHED_NAMES: Final = 12
"""Searching a value for this many names takes as long as parsing it."""
_MIN_NORMAL_FLOAT: Final = 2.0**-126
"""Above this, single precision keeps six digits."""
_UNCHANGED: Final = {"null": None, "boolean": bool, "string": str, "integer": int, "double": float}
"""The JSON types of the kinds whose usual spelling suits every annotation."""


class _ShortFloat(float):
    """A number that single precision keeps."""


def _short_float(_kind: type, value: Any) -> _ShortFloat:
    is_short = float(f"{scalars.of_type(value, int, float):.6g}") == value and abs(value) > _MIN_NORMAL_FLOAT
    if value and not is_short and scalars.single_precision(value) != value:
        raise ValueError("the number is rounded")
    return _ShortFloat()


def usual_check(exporter: Exporter, schema: Type, annotation: Any) -> Callable[[bytes], object] | None:
    """Return a function that rejects a value if it needs conversion, or ``None`` if reading it as ``annotation`` does."""
    types = _UsualTypes(exporter)
    usual = types.of(schema, annotation, None)
    if usual is Any:
        return None
    decode = msgspec.json.Decoder(usual, dec_hook=_short_float).decode
    if types.checks_values or len(types.other_names) > _MAX_SEARCHED_NAMES:
        return decode
    signs = [b"\\", *(f'"{name}"'.encode() for name in types.other_names)]  # an escape may hide a name
    return lambda value: any(map(value.__contains__, signs)) and decode(value)


class _UsualTypes:
    """``model`` is always the innermost pydantic class. The result ``Any`` means that nothing needs to be checked."""

    def __init__(self, exporter: Exporter) -> None:
        self._exporter = exporter
        self._records: dict[tuple[str, int, int], Any] = {}
        self.other_names: set[str] = set()
        """The keys that no usual value has."""
        self.checks_values = False
        """Whether the types reject anything else."""

    def of(self, schema: Type, annotation: Any, model: Any) -> Any:
        kind, *arguments = self._exporter.resolved(schema)
        usual = self._of_kind(kind, arguments, schema, annotation, model)
        is_container = kind in ("record", "array") or (kind == "map" and self._exporter.spelling == "protobuf")
        self.checks_values |= usual is _NEVER or not (usual is Any or is_container)
        return usual

    def _of_kind(self, kind: str, arguments: list[Any], schema: Type, annotation: Any, model: Any) -> Any:
        member = only_member(annotation)
        match kind:
            case "union":
                return self._union(arguments[0], annotation, model)
            case "record":
                key = schema[1], id(member), id(model)
                if key not in self._records:
                    self._records[key] = _NEVER  # where it contains itself
                    self._records[key] = self._record(schema[1], arguments[0], member, member if is_model(member) else model)
                return self._records[key]
            case "array" | "map":
                item = self.of(arguments[0], item_annotation(member), model)
                if kind == "array" and item is Any and get_origin(member) is list:
                    return Any
                return list[_or_raw(item)] if kind == "array" else dict[str, _or_raw(item)]  # type: ignore[misc]
            case "enum":
                is_by_number = self._exporter.spelling == "protobuf" and takes_numbers(member)
                return int if is_by_number else Literal[("", *arguments[0])]
            case "json":
                return Any
        return self._scalar(kind, member, model)

    def _scalar(self, kind: str, member: Any, model: Any) -> Any:
        if kind in STORED_AS_BYTES and self._exporter.spelling == "avro-json":
            return _NEVER
        if kind == "float":
            return _ShortFloat
        is_usual_class = member is CLASSES.get(kind)
        if is_usual_class and (model is None or kind in ("boolean", "string", "decimal", "uuid")):
            return Any
        if kind == "bytes":
            config = getattr(model, "model_config", None) or getattr(model, "__pydantic_config__", {})
            return _NEVER if is_usual_class and config.get("val_json_bytes") != "base64" else bytes
        if is_usual_class:
            return member
        if member is int and kind in ("date", "time", "timestamp", "local-timestamp"):
            return int
        return {**_UNCHANGED, "decimal": float, "date": date}.get(kind, _NEVER)

    def _union(self, branches: dict[str, Type], annotation: Any, model: Any) -> Any:
        choices = [branch for name, branch in branches.items() if name != "null"]
        if len(choices) == 1:
            usual = self.of(choices[0], annotation, model)
            if usual is Any and only_member(annotation) is Any:  # it would take an object that names the branch
                return _NEVER
            return usual if usual is Any else Union[usual, None]  # noqa: UP007
        kinds = [branch[0] for branch in branches.values()]
        return Union[tuple(_UNCHANGED[kind] for kind in kinds)] if kinds and set(kinds) <= _UNCHANGED.keys() else _NEVER  # noqa: UP007

    def _record(self, name: str, fields: list[Any], member: Any, model: Any) -> Any:
        targets = class_fields(member)
        required: dict[str, Any] = {}
        optional: dict[str, Any] = {}
        has_required_field = False
        for field in fields:
            for key, target in matching_fields(field, targets).items():
                usual = self._if_set(field, self.of(field["type"], target.annotation, model), target)
                if target.default is REQUIRED:  # the class itself notices that it is missing
                    has_required_field = True
                    if usual is not Any:
                        required[key] = usual
                elif targets is not None and self._has_same_default(field, target):
                    optional |= dict.fromkeys(field["names"], _NEVER) | {key: usual}
                else:
                    required[key] = usual
                    self.checks_values = True
        if not has_required_field and self._exporter.spelling != "protobuf":  # the object may name a union's branch instead
            known = {known_name for field in fields for known_name in field["names"]}
            optional |= dict.fromkeys({name, name.rpartition(".")[2]} - known, _NEVER)
        checked = {**required, **{key: usual for key, usual in optional.items() if usual is not Any and key not in required}}
        self.other_names.update(key for key in optional if optional[key] is _NEVER)
        if not checked:
            return Any
        members = [(f"f{number}", _or_raw(usual), msgspec.field(name=key, **({} if key in required else {"default": None})))
                   for number, (key, usual) in enumerate(checked.items())]  # fmt: skip
        return msgspec.defstruct("Usual", members, gc=False, forbid_unknown_fields=targets is None)

    def _if_set(self, field: Any, usual: Any, target: ClassField) -> Any:
        """In Protobuf, null means that a field is unset, which is ``None`` only if the field has no default."""
        if self._exporter.spelling != "protobuf" or not allows_none(target.annotation):
            return usual
        if "default" in field:
            self.checks_values = True
            return Union[str, int, float, bool, list[msgspec.Raw], dict[str, msgspec.Raw]] if usual is Any else usual  # noqa: UP007
        return usual if usual is Any or not target.keys else Union[usual, None]  # noqa: UP007

    def _has_same_default(self, field: Any, target: ClassField) -> bool:
        """Return whether the class gives what an export gives if the field is missing."""
        if "default" not in field:
            is_none = self._exporter.spelling == "protobuf" and allows_none(target.annotation)
            return target.default is None or not is_none
        try:
            return bool(self._exporter.default(field, target.annotation) == target.default)
        except MISMATCH:
            return False


def _or_raw(usual: Any) -> Any:
    return msgspec.Raw if usual is Any else usual
