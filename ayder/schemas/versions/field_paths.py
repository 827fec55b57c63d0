"""Looks up the paths of a query in a ``FieldType``, and finds the fields that one type has and another lacks.

A ``FieldType`` is a name such as ``"int64"``, or a dict with one key: its *container*, which is ``struct``, ``list`` or ``map``.
The type ``"json"`` can hold anything. A *path* is a tuple of steps. Each is a field's name, a list's index, a map's key, or ``*``
for every item::

    order = {"struct": {"items": {"list": {"struct": {"price": "double"}}}}}
    type_at(order, ("items", "0", "price"), ignores_style=False)    # "double"
    fields_lost(order, {"struct": {}})                              # yields ("items",)
"""

from __future__ import annotations

from collections.abc import Iterator

from ayder.schemas.versions.field_types import FieldType, split_container

Path = tuple[str, ...]


def without_naming_style(name: str) -> str:
    """Give a Protobuf field's two names, such as ``user_id`` and ``userId``, the same form. A query may use either."""
    return name.replace("_", "").lower()


def type_at(field_type: FieldType, path: Path, *, ignores_style: bool) -> FieldType | None:
    """Return the type at a path, or ``None`` if there is none.

    A path may omit a list's index, as in a query that aggregates over the list's items. With ``ignores_style``, the step
    ``userId`` also finds the field ``user_id``.
    """
    if not path or field_type == "json":
        return field_type
    if isinstance(field_type, str):  # a scalar has no fields
        return None

    step = path[0]
    rest = path[1:]
    container, content = split_container(field_type)
    is_index = step == "*" or step.isdigit()
    if container == "list" and not is_index:  # the index was omitted, so this step applies to the items
        return type_at(content, path, ignores_style=ignores_style)
    if container in ("list", "map"):
        return type_at(content, rest, ignores_style=ignores_style)

    if step in content:
        return type_at(content[step], rest, ignores_style=ignores_style)
    if ignores_style:
        for name in content:
            if without_naming_style(name) == without_naming_style(step):
                return type_at(content[name], rest, ignores_style=ignores_style)
    return None


def fields_lost(before: FieldType, after: FieldType | None) -> Iterator[Path]:
    """Yield the path of each outermost field that only ``before`` has. If ``after`` is ``None``, that is the empty path."""
    if after is None:
        yield ()
        return

    # A field that has changed to another type still exists, so only containers of the same sort are compared.
    if isinstance(before, str) or isinstance(after, str):
        return
    container, content_before = split_container(before)
    container_after, content_after = split_container(after)
    if container != container_after:
        return

    if container == "struct":
        for name, field in content_before.items():
            for path in fields_lost(field, content_after.get(name)):
                yield (name, *path)
    else:
        for path in fields_lost(content_before, content_after):
            yield ("*", *path)
