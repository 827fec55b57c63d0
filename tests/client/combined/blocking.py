"""Runs code that is written for ``AsyncClient`` on the blocking ``Client``.

Every call blocks, so that code needs an event loop of its own, in a different thread from the nodes.
"""

import inspect
from collections.abc import Iterator
from functools import partial

import trio

from ayder.client import Client
from ayder.client.session import Resource


def blocking_client(*args, **kwargs):
    return AsyncFacade(Client(*args, **kwargs))


class AsyncFacade:
    """Gives a blocking client, resource or iterator the interface of its async counterpart."""

    def __init__(self, wrapped):
        vars(self)["wrapped"] = wrapped

    def __setattr__(self, name, value):
        setattr(self.wrapped, name, value)

    def __getattr__(self, name):
        found = getattr(self.wrapped, name)
        if not inspect.ismethod(found):
            return found

        def call(*args, **kwargs):
            return facade(found(*[one.wrapped if isinstance(one, AsyncFacade) else one for one in args], **kwargs))

        async def call_async(*args, **kwargs):
            await trio.lowlevel.checkpoint()
            return call(*args, **kwargs)

        is_request = hasattr(found, "__wrapped__") and not found.__annotations__["return"].startswith("Iterator[")
        return call_async if is_request else call

    async def __aenter__(self):
        return facade(self.wrapped.__enter__())

    async def __aexit__(self, *error):
        return self.wrapped.__exit__(*error)

    def __aiter__(self):
        return self

    async def __anext__(self):
        try:
            return facade(next(self.wrapped))
        except StopIteration:
            raise StopAsyncIteration from None


def facade(value):
    return AsyncFacade(value) if isinstance(value, Resource | Iterator) else value


class FromOtherThread:
    """The nodes, for an application in another thread's event loop. Create it in the nodes' own thread."""

    def __init__(self, nodes):
        self.url = nodes.url
        self._restart = partial(trio.from_thread.run, nodes.restart, trio_token=trio.lowlevel.current_trio_token())

    async def restart(self):
        await trio.to_thread.run_sync(self._restart)
