"""Calls a task inside the context managers of ``Tasks.around``, of which the first is the outermost.

If a manager suppresses the exception of a task, its value is ``None``.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack
from typing import Any, TypeAlias

from ayder.client.queues import Job

Manager: TypeAlias = AbstractContextManager[Any] | AbstractAsyncContextManager[Any]
Hook: TypeAlias = Callable[[Job[Any]], Manager]
RunCoroutine: TypeAlias = Callable[[Coroutine[Any, Any, object]], object]


def call_within(hooks: Sequence[Hook], job: Job[Any], call: Callable[[], object], run_coroutine: RunCoroutine | None) -> object:
    """Call a plain function inside the plain managers.

    It returns a coroutine if it is a decorator's wrapper of an async function. ``run_coroutine`` then runs that inside the async
    managers too. Without ``run_coroutine``, the coroutine is returned.
    """
    if not hooks:  # an empty ExitStack would cost more than a short task
        return _finish(call(), [], job, run_coroutine)
    async_hooks: list[Hook] = []
    with ExitStack() as stack:
        for hook in hooks:
            manager = _manager_of(hook, job)
            if isinstance(manager, AbstractContextManager):
                stack.enter_context(manager)
            else:
                async_hooks.append(hook)
        return _finish(call(), async_hooks, job, run_coroutine)


def _finish(returned: object, hooks: Sequence[Hook], job: Job[Any], run_coroutine: RunCoroutine | None) -> object:
    if inspect.iscoroutine(returned) and run_coroutine is not None:
        return run_coroutine(await_within(hooks, job, lambda: returned))
    return returned


async def await_within(hooks: Sequence[Hook], job: Job[Any], call: Callable[[], Awaitable[object]]) -> object:
    """Await an async function inside all managers."""
    async with AsyncExitStack() as stack:
        for hook in hooks:
            manager = _manager_of(hook, job)
            if isinstance(manager, AbstractAsyncContextManager):
                await stack.enter_async_context(manager)
            else:
                stack.enter_context(manager)
        return await call()


def check_hook(hook: object) -> None:
    lacks_decorator = inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook) or inspect.iscoroutinefunction(hook)
    if lacks_decorator or not callable(hook):
        raise TypeError("a hook must return a context manager: write @contextmanager or @asynccontextmanager below `around`")


def _manager_of(hook: Hook, job: Job[Any]) -> Manager:
    manager = hook(job)
    if not isinstance(manager, AbstractContextManager | AbstractAsyncContextManager):
        raise TypeError(f"hook {hook!r} must return a context manager, not {type(manager).__name__}")
    return manager
