"""Names a task's function, and tells a second function from a repeated declaration of the first.

Reloading a module, or calling a factory twice, creates new function objects, so only names can be compared. A function's own
name is not enough, because a decorator without ``functools.wraps`` gives all its results the same one.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from inspect import getattr_static
from pathlib import Path
from types import BuiltinFunctionType, FunctionType, GetSetDescriptorType, MemberDescriptorType, MethodType
from typing import Any


def default_name(function: Callable[..., Any]) -> str:
    return _with_module(function, "__name__")


def qualified_names(function: Callable[..., Any]) -> tuple[str, ...]:
    """Return the qualified names of a function and of those that it wraps or encloses at any depth, from the outside in."""
    callables = [function]
    seen = {id(function)}
    for outer in callables:  # the list grows meanwhile
        for inner in _enclosed_values(outer):
            if id(inner) not in seen and (callable(inner) or _is_function(inner)):
                seen.add(id(inner))
                callables.append(inner)

    functions = [function, *filter(_is_function, callables[1:])]
    return tuple(dict.fromkeys(_with_module(found, "__qualname__") for found in functions))


def declaring_module() -> str:
    """Return the name of the module that is being imported. A decorated function may claim to be from another."""
    for frame, _ in traceback.walk_stack(sys._getframe()):  # noqa: SLF001 - documented, despite its name
        if frame.f_code.co_name == "<module>":
            return _importable(frame.f_globals.get("__name__", "__main__"))
    return "__main__"


def _is_function(value: object) -> bool:
    """This must run none of the value's code, because a closure can hold lazy objects, such as Django's settings."""
    if type(value) in (FunctionType, BuiltinFunctionType, MethodType, partial):
        return True
    return type(getattr_static(value, "__wrapped__", None)) is FunctionType


def _enclosed_values(function: Any) -> Iterator[Any]:
    yield getattr_static(function, "__wrapped__", None)
    if type(function) is partial:
        yield from (function.func, *function.args, *function.keywords.values())
    elif type(function) is MethodType:
        yield function.__func__
    elif type(function) is FunctionType:
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                yield cell.cell_contents
    elif not _is_function(function):  # a decorator that is a class keeps the function in an attribute
        yield from _attribute_values(function)


def _attribute_values(instance: object) -> Iterator[Any]:
    """Yield the values in an instance's dictionary and slots. Like ``_is_function``, this runs none of its code."""
    if issubclass(type(instance), type):
        return
    for base in type(instance).__mro__:
        for name, descriptor in vars(base).items():
            if name == "__dict__" and type(descriptor) is GetSetDescriptorType:
                yield from list(descriptor.__get__(instance).values())
            elif type(descriptor) is MemberDescriptorType:
                with suppress(AttributeError):  # the slot has no value
                    yield descriptor.__get__(instance)


def _with_module(function: object, attribute: str) -> str:
    module = _importable(getattr(function, "__module__", ""))
    return f"{module}.{getattr(function, attribute, getattr(type(function), attribute))}"


def _importable(module: str) -> str:
    """A worker imports the main script under its own name."""
    if module not in ("__main__", "__mp_main__"):
        return module
    main = sys.modules[module]
    return main.__spec__.name if main.__spec__ else Path(getattr(main, "__file__", None) or module).stem
