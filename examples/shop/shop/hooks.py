"""Replaces broken and expired database connections around each task, as Django does around each request."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from asgiref.sync import sync_to_async
from django.db import close_old_connections

from ayder.client import Job
from shop.queues import tasks


@tasks.around
@contextmanager
def fresh_connections(job: Job) -> Iterator[None]:
    if job.is_eager:  # the connection is the caller's, and may be in a transaction
        yield
        return
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


@tasks.around
@asynccontextmanager
async def fresh_async_connections(job: Job) -> AsyncIterator[None]:
    if not job.is_eager:
        await sync_to_async(close_old_connections)()
    yield
