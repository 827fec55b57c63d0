"""Calls written once for blocking and for awaiting code.

A **plan** is a generator that yields what it waits for (an HTTP request, a pause) and gets the result back. It does no I/O and
knows no clock. A **world** does the waiting: ``Blocking`` in the calling thread, ``Awaiting`` under Trio or asyncio.

``@call`` makes a method out of a plan. On an object of the blocking world it returns the result, on one of the awaiting world
something to ``await``; type checkers see the right one. ``@pages`` does the same for iterators, page by page. Asked of the class
instead of an object, both give the plan.

Owns: the words that plans and worlds share. Must not know: HTTP libraries, threads, event loops, ayder.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, TypeAlias, TypeVar, overload

__all__ = [
    "Awaits",
    "Backend",
    "Blocks",
    "Broken",
    "Event",
    "Exchange",
    "Pages",
    "Pause",
    "Plan",
    "PlanRunner",
    "Reply",
    "ResourceBase",
    "Unreachable",
    "W",
    "Wait",
    "call",
    "pages",
]  # fmt: skip

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


# -- what plans wait for ------------------------------------------------------------------------------------------
@dataclass(slots=True)  # not frozen, which would triple the cost of creating one
class Exchange:
    """An HTTP request to one address. The result is a ``Reply``; raises ``Unreachable`` or ``Broken``."""

    method: str
    url: str
    headers: Mapping[str, str] = field(repr=False)  # the token is among them
    body: bytes = field(repr=False)
    connect_s: float
    """The longest that connecting may take."""
    silence_s: float
    """The longest that the node may be silent."""
    is_long_poll: bool = False
    """Whether the node may delay the response on purpose."""


@dataclass(frozen=True, slots=True)
class Reply:
    """An answer. The names of its headers are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes = field(repr=False)

    def json(self) -> Any:
        """The body decoded from JSON. Raises ``ValueError``."""
        return json.loads(self.body)


class Unreachable(Exception):
    """There was no connection, so nothing was sent."""

    @property
    def is_certificate_error(self) -> bool:
        """Whether the certificate was refused, which no later attempt will change."""
        return "CERTIFICATE_VERIFY_FAILED" in str(self)


class Broken(Exception):
    """The connection broke, or the node was silent too long. The request may have been carried out."""

    def __init__(self, message: str, *, silent: bool = False) -> None:
        super().__init__(message)
        self.silent = silent


@dataclass(frozen=True, slots=True)
class Pause:
    """Some seconds in which nothing happens."""

    seconds: float


class Event(Protocol):
    """Wakes a plan that waits for it, from any thread of its world."""

    def set(self) -> None:
        """End the present wait, or the next one if nobody waits."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Until the bell rings, at most ``seconds``."""

    wakeup: Event
    seconds: float


Effect: TypeAlias = Exchange | Pause | Wait
Plan: TypeAlias = Generator[Effect, Any, T]


class Pages(Protocol[T_co]):
    """Items that come in pages."""

    def next_page(self) -> Plan[Sequence[T_co] | None]:
        """Wait for items; an empty page asks to be called again, ``None`` is the end."""


class PlanRunner(Generic[T]):
    """A plan that is being carried out: ``while course.goes_on(): with course: course.result = …``, then it has ``returned``."""

    effect: Effect
    """What it waits for now."""
    returned: T

    def __init__(self, plan: Plan[T]) -> None:
        self.result: object = None
        self._failure: Exception | None = None
        self._plan = plan

    def advance(self) -> bool:
        """Hand the plan what came of the last effect; returns whether it waits for another.

        No exception is being handled here: what the plan raises was not caused by one that it dealt with.
        """
        failure, self._failure = self._failure, None
        try:
            self.effect = self._plan.send(self.result) if failure is None else self._plan.throw(failure)
        except StopIteration as end:
            self.returned = end.value
            return False
        return True

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> bool:
        if isinstance(error, Exception):
            self._failure = error
            return True
        if error is not None:  # cancelled, or Ctrl-C
            self._plan.close()
        return False


# -- worlds -------------------------------------------------------------------------------------------------------
class Backend(Protocol):
    """Carries out plans. What ``run`` and ``iterate`` return is for blocking code, or for ``await`` and ``async for``.

    ``start`` carries one out beside the caller. ``lock`` guards what several threads change between two waits.
    """

    def run(self, plan: Plan[Any]) -> Any: ...

    def iterate(self, items: Pages[Any]) -> Any: ...

    def start(self, plan: Plan[bool], idle_s: float = 0.0) -> Any: ...

    def checkpoint(self) -> Any: ...

    def event(self) -> Event: ...

    def lock(self) -> AbstractContextManager[Any]: ...


class Blocks:
    """Marks the types of blocking code."""


class Awaits:
    """Marks the types of ``async`` code."""


W = TypeVar("W", Blocks, Awaits)


class ResourceBase(Generic[W]):
    """Something with calls: a client, a topic, a record that can be committed."""

    @property
    def backend(self) -> Backend:
        """Where its plans are carried out."""
        raise NotImplementedError

    @property
    def world(self) -> Backend:
        """The former name of ``backend``."""
        return self.backend


if TYPE_CHECKING:
    # For type checkers, the decorators are descriptors whose return type depends on the type of the instance.

    class call(Generic[S, P, T]):  # noqa: N801 - a decorator
        def __init__(self, plan: Callable[Concatenate[S, P], Plan[T]]) -> None: ...
        @overload
        def __get__(self, instance: None, owner: type) -> Callable[Concatenate[S, P], Any]: ...
        @overload
        def __get__(self, instance: ResourceBase[Blocks], owner: type) -> Callable[P, T]: ...
        @overload
        def __get__(self, instance: ResourceBase[Awaits], owner: type) -> Callable[P, Awaitable[T]]: ...
        def __get__(self, instance: Any, owner: type) -> Any: ...

    class pages(Generic[S, P, T]):  # noqa: N801 - a decorator
        def __init__(self, start: Callable[Concatenate[S, P], Pages[T]]) -> None: ...
        @overload
        def __get__(self, instance: None, owner: type) -> Callable[Concatenate[S, P], Any]: ...
        @overload
        def __get__(self, instance: ResourceBase[Blocks], owner: type) -> Callable[P, Iterator[T]]: ...
        @overload
        def __get__(self, instance: ResourceBase[Awaits], owner: type) -> Callable[P, AsyncIterator[T]]: ...
        def __get__(self, instance: Any, owner: type) -> Any: ...

else:
    # At run time they return ordinary functions, so that help() and inspect.signature() show what the caller passes and gets.

    def call(plan: Callable[..., Plan[Any]]) -> Callable[..., Any]:
        """Turn a method that returns a plan into one that runs the plan on the backend of its object."""
        plan.__annotations__["return"] = plan.__annotations__["return"].removeprefix("Plan[").removesuffix("]")

        @wraps(plan)
        def method(self: ResourceBase[Any], /, *args: object, **kwargs: object) -> object:
            return self.backend.run(plan(self, *args, **kwargs))

        return method

    def pages(start: Callable[..., Pages[Any]]) -> Callable[..., Any]:
        """Turn a method that returns ``Pages`` into one that returns an iterator over their items."""
        start.__annotations__["return"] = start.__annotations__["return"].replace("Pages[", "Iterator[")

        @wraps(start)
        def method(self: ResourceBase[Any], /, *args: object, **kwargs: object) -> object:
            return self.backend.iterate(start(self, *args, **kwargs))

        return method
