"""A placeholder for an internal of an earlier release that has no successor, so that importing it still works."""

from __future__ import annotations

from typing import NoReturn


class RemovedName:
    """Raises ``NotImplementedError`` when it is called, subclassed, or used as a number, or when an attribute is read."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __repr__(self) -> str:
        return f"<{self._name}, which was removed>"

    def __call__(self, *_arguments: object, **_keywords: object) -> NoReturn:
        raise NotImplementedError(f"{self._name} was an internal of ayder, and was removed")

    def __getattr__(self, attribute: str) -> NoReturn:
        if attribute.startswith("_"):  # tools such as inspect and copy probe for these
            raise AttributeError(attribute)
        self()

    __mro_entries__ = __index__ = __call__
