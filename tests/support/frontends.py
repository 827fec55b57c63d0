"""Frontends for tests. They run as tasks of the test's process, which is quick and follows its clock.

With ``TEST_FRONTENDS=N`` in the environment, every node that serves sockets gets N frontends: processes if ``server.py`` starts
it, and tasks if it runs in the test's process.
"""

import contextlib
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import attrs
import trio

from ayder.config.loading import load_config
from ayder.http.app import HttpApplication
from ayder.http.authentication.auth import Authenticator
from ayder.http.connection.listener import HttpServer
from ayder.http.frontends.main import run_frontend
from ayder.http.frontends.pool import FrontendPool


class FrontendTask:
    """Stands in for a frontend's process."""

    def __init__(self, nursery, channel):
        self._scope, self._ended = trio.CancelScope(), trio.Event()
        nursery.start_soon(self._run, channel.dup().detach())

    async def _run(self, descriptor):
        try:
            with self._scope:
                await run_frontend(descriptor)
        finally:
            self._ended.set()

    def kill(self):
        self._scope.cancel()

    async def wait(self):
        await self._ended.wait()
        return 0


def _context_without_node(server):
    """Return the context of a node that accepts no writes, so that its frontends relay everything to ``server``."""
    config = attrs.evolve(load_config({}, {}, ""), http=server.config)
    store, state = SimpleNamespace(survives_restart=False), SimpleNamespace(applied_index=0)
    return SimpleNamespace(
        broker=SimpleNamespace(config=config, driver=SimpleNamespace(ready=False), store=store, state=state),
        authenticator=Authenticator(config.auth),
        node=SimpleNamespace(supervisor=SimpleNamespace(contain=lambda *_: contextlib.nullcontext())),
    )


@contextlib.asynccontextmanager
async def frontend_tasks(server, count):
    """Give a server frontends, and yield the list of all that were started."""
    application, started = server.state.application, []
    context = application._context if isinstance(application, HttpApplication) else _context_without_node(server)

    async def start(nursery, channel):
        started.append(FrontendTask(nursery, channel))
        return started[-1]

    async with trio.open_nursery() as nursery:
        pool = FrontendPool(server, context, context.node.supervisor, count)
        pool.start = partial(start, nursery)
        nursery.start_soon(pool.run)
        if server.state._has_own_poller:  # the frontends need it before the server starts
            server.state._has_own_poller = False
            nursery.start_soon(server.state.poller.run)
        while len(pool.responsive) < pool._count:  # not ``wait_started``, because the test's clock may stand still
            await trio.lowlevel.checkpoint()
        yield started
        nursery.cancel_scope.cancel()


_serve_alone = HttpServer.serve


async def serve(server, count, *, task_status=trio.TASK_STATUS_IGNORED):
    """Run a node's server with exactly ``count`` frontends. ``task_status`` receives the list of those that were started."""
    async with frontend_tasks(server, count) as started, trio.open_nursery() as nursery:
        await nursery.start(_serve_alone, server)
        task_status.started(started)


def give_every_server_frontends(monkeypatch, count, applications=HttpApplication):
    async def serve_with_frontends(server, *, task_status=trio.TASK_STATUS_IGNORED):
        needs_them = isinstance(server.state.application, applications) and server.state.frontends is None
        async with frontend_tasks(server, count) if needs_them else contextlib.nullcontext():
            await _serve_alone(server, task_status=task_status)

    monkeypatch.setattr(HttpServer, "serve", serve_with_frontends)


def frontends_bypassed():
    """Return a context manager in which nodes keep their new connections, even with ``TEST_FRONTENDS``."""
    return mock.patch.object(FrontendPool, "serve", mock.AsyncMock(return_value=False))


def children_of(pid):
    """Return the ids of a process's children, except those that have exited."""
    children = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, parent = path.read_text().rpartition(")")[2].split()[:2]
            if int(parent) == pid and state != "Z":
                children.append(int(path.parent.name))
    return children
