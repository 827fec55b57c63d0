"""Runs code that is written for ``AsyncClient`` on the blocking ``Client``.

Every call that blocks runs in a worker thread, because the nodes share the caller's event loop.
"""

import inspect
from collections.abc import Iterator
from functools import partial

import trio

from ayder.client import Client, Job
from ayder.client.requests.session import Resource

_END = object()


def blocking_client(*args, **kwargs):
    return AsyncFacade(Client(*args, **kwargs))


class AsyncFacade:
    """Gives a blocking client, resource or iterator the interface of its async counterpart."""

    def __init__(self, wrapped, owners=()):
        vars(self).update(wrapped=wrapped, owners=(*owners, self), iterators=[])
        if isinstance(wrapped, Iterator):
            for owner in owners:  # dropping an unfinished iterator blocks too, so that is put off until its owner exits
                owner.iterators.append(self)

    def facade(self, value):
        return AsyncFacade(value, self.owners) if isinstance(value, Resource | Job | Iterator) else value

    def __setattr__(self, name, value):
        setattr(self.wrapped, name, value)

    def __getattr__(self, name):
        found = getattr(self.wrapped, name)
        if not inspect.ismethod(found):
            return found

        def call(*args, **kwargs):
            return self.facade(found(*[one.wrapped if isinstance(one, AsyncFacade) else one for one in args], **kwargs))

        async def call_async(*args, **kwargs):
            return await trio.to_thread.run_sync(partial(call, *args, **kwargs))

        is_request = hasattr(found, "__wrapped__") and not found.__annotations__["return"].startswith("Iterator[")
        return call_async if is_request else call

    async def __aenter__(self):
        return self.facade(await trio.to_thread.run_sync(self.wrapped.__enter__))

    async def __aexit__(self, *error):
        return await trio.to_thread.run_sync(self._exit, *error)

    def _exit(self, *error):
        for iterator in self.iterators:
            vars(iterator)["wrapped"] = None
        return self.wrapped.__exit__(*error)

    def __aiter__(self):
        return self

    async def __anext__(self):
        item = await trio.to_thread.run_sync(next, self.wrapped, _END)
        if item is _END:
            raise StopAsyncIteration
        return self.facade(item)
