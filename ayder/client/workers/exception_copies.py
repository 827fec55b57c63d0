"""Carries a handler's exception from a child process to the worker, which logs it with its own type and frames.

Pickling alone is not enough: it drops the traceback and the causes, and many exceptions cannot be unpickled. A copy therefore
describes the exception too. If the worker cannot restore it, or has not imported its class, it uses a class of the same name.
"""

from __future__ import annotations

import io
import pickle
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from types import FunctionType, TracebackType
from typing import Any, NamedTuple

MAIN_ALIAS = "__mp_main__"
"""The name under which a child imports the worker's main module, as in ``multiprocessing``."""
_MAX_EXCEPTIONS = 100
"""The maximum number of causes and members of groups in one copy."""
_MAX_PICKLE_BYTES = 1 << 20


class Frame(NamedTuple):
    """One entry of a traceback."""

    file: str
    line: int
    function: str
    module: str = ""


@dataclass
class ExceptionCopy:
    """An exception in a form that can always be unpickled."""

    module: str
    name: str
    message: str
    pickles: list[bytes]
    frames: list[Frame]
    notes: list[str]
    suppresses_context: bool
    cause: ExceptionCopy | None = None
    context: ExceptionCopy | None = None
    members: list[ExceptionCopy] = field(default_factory=list)


def frames_of(error: BaseException) -> list[Frame]:
    """Return the frames of an exception, innermost last."""
    return [
        Frame(frame.f_code.co_filename, line or 0, frame.f_code.co_name, _unaliased(frame.f_globals.get("__name__", "")))
        for frame, line in traceback.walk_tb(error.__traceback__)
    ]


def copy_exception(error: BaseException, seen: set[int] | None = None) -> ExceptionCopy:
    """Copy an exception with its causes and members. ``seen`` has the ids of those that have been copied already."""
    seen = set() if seen is None else seen
    seen.add(id(error))

    def copy_related(other: BaseException | None) -> ExceptionCopy | None:
        if other is None or id(other) in seen or len(seen) >= _MAX_EXCEPTIONS:
            return None
        return copy_exception(other, seen)

    notes = getattr(error, "__notes__", None)
    copy = ExceptionCopy(
        _unaliased(type(error).__module__),
        type(error).__qualname__,
        _message_of(error),
        _pickles_of(error),
        frames_of(error),
        [note for note in notes if type(note) is str] if isinstance(notes, list) else [],
        error.__suppress_context__,
    )
    if isinstance(error, BaseExceptionGroup):
        copy.members = list(filter(None, map(copy_related, error.exceptions)))
    copy.cause = copy_related(error.__cause__)
    copy.context = copy_related(error.__context__)
    return copy


def rebuild_exception(copy: ExceptionCopy) -> BaseException:
    """Return an exception with the type, message, frames and causes of the original. Its frames have no local variables."""
    error = _restore(copy)
    if error is None:
        error = _substitute(copy)

    related = {"__cause__": copy.cause, "__context__": copy.context}
    attributes: dict[str, object] = {name: other and rebuild_exception(other) for name, other in related.items()}
    attributes["__suppress_context__"] = copy.suppresses_context
    attributes["__traceback__"] = traceback_through(copy.frames)
    if copy.notes:
        attributes["__notes__"] = copy.notes
    for name, value in attributes.items():
        BaseException.__setattr__(error, name, value)  # the class may be frozen
    return error


def traceback_through(frames: Sequence[Frame]) -> TracebackType | None:
    """Return a traceback with the given frames. Each is that of a generator, which has a frame without being run."""

    def template() -> Iterator[None]:
        yield

    trace = None
    for frame in reversed(frames):
        code = template.__code__.replace(
            co_filename=frame.file, co_firstlineno=frame.line, co_name=frame.function, co_qualname=frame.function
        )
        generator = FunctionType(code, {"__name__": frame.module})()
        trace = TracebackType(trace, generator.gi_frame, -1, frame.line)  # without an instruction, the line number is used
    return trace


def _unaliased(module: object) -> str:
    return "__main__" if module == MAIN_ALIAS else str(module)


def _message_of(error: BaseException) -> str:
    with suppress(Exception):  # a faulty ``__str__`` must not hide the exception
        return str(error.message if isinstance(error, BaseExceptionGroup) else error)
    return ""


def _pickles_of(error: BaseException) -> list[bytes]:
    """Pickle an exception as usual, and also as its parts, which works if its ``__init__`` has parameters of its own."""
    if isinstance(error, BaseExceptionGroup):  # its members are copied separately
        return []
    pickles = []
    for value in (error, (type(error), error.args, vars(error))):
        with suppress(Exception):
            pickles.append(pickle.dumps(value))
    return [pickled for pickled in pickles if len(pickled) <= _MAX_PICKLE_BYTES]


class _Unpickler(pickle.Unpickler):
    """Imports nothing, because a module that only the handler needs may be large, or unsafe to load in the worker."""

    def find_class(self, module: str, name: str) -> Any:
        module = _unaliased(module)
        if module not in sys.modules:
            raise pickle.UnpicklingError(f"{module} is not imported")
        return super().find_class(module, name)


def _restore(copy: ExceptionCopy) -> BaseException | None:
    """Return an instance of the exception's own class, if one with the same message can be made."""
    for pickled in copy.pickles:
        with suppress(Exception):
            error = _Unpickler(io.BytesIO(pickled)).load()
            if isinstance(error, tuple):
                kind, arguments, attributes = error
                error = kind.__new__(kind)
                BaseException.__setattr__(error, "args", arguments)
                vars(error).update(attributes)
            if isinstance(error, BaseException) and (type(error).__qualname__, _message_of(error)) == (copy.name, copy.message):
                return error
    return None


def _substitute(copy: ExceptionCopy) -> BaseException:
    if not copy.members:
        return _class_named(copy.module, copy.name, Exception)(copy.message)
    members = [rebuild_exception(member) for member in copy.members]
    if copy.module == "builtins":
        return BaseExceptionGroup(copy.message, members)
    return _class_named(copy.module, copy.name, BaseExceptionGroup)(copy.message, members)


@lru_cache(256)
def _class_named(module: str, name: str, base: type[BaseException]) -> type[BaseException]:
    return type(name.rpartition(".")[2], (base,), {"__module__": module, "__qualname__": name})
