"""Connects each resource in ``model/resources.py`` to the figures that its limits are checked against."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from ayder.broker.local_state.group_activity import now_ms
from ayder.http.context import Context
from ayder.http.handlers.streams import continuous
from ayder.model.commands import BUDGET_MINIMUM_MS
from ayder.model.resources import Resource, Use
from ayder.schedules import registry


def add_meters(context: Context) -> None:
    for resource, meter in _METERS.items():
        context.resources.add_meter(resource, partial(meter, context))


def _kv_store(context: Context) -> Iterator[Use]:
    yield context.kv.use()


def _rocket_memory(context: Context) -> Iterator[Use]:
    context.rocket.committed()  # frees the memory of deleted topics
    yield context.rocket.memory.use()


def _idempotency_keys(context: Context) -> Iterator[Use]:
    yield context.node.idempotency.kv_use()

    catalogue = context.broker.state.catalogue
    for limits in (catalogue.key_limits, context.rocket.key_limits):
        if limits.policy is not None:
            yield Use(limits.excess_bytes, limits.policy.memory_bytes, "bytes of topics.idempotency_memory_bytes")

    # Keys normally fill their budget, and old ones make way for new ones. Only those too young for that can cause a rejection.
    if budget_bytes := catalogue.key_limits.budget_bytes:
        recent_bytes = catalogue.key_sweeper.bytes_since(context.broker.driver.clock_ms() - BUDGET_MINIMUM_MS)
        yield Use(recent_bytes, budget_bytes, "bytes of topics.idempotency_budget_bytes")


def _memory(context: Context) -> Iterator[Use]:
    """The queues' part is from the last ``MemoryReport.describe``, which a scrape and a checkup call first."""
    meter = context.node.memory.meter
    if used_bytes := meter.used_bytes():  # 0 if the system does not report it
        copy_bytes = context.node.memory.queue_bytes  # queues keep this much free for the next checkpoint
        yield Use(used_bytes + copy_bytes, meter.limit_bytes, "bytes of memory")


def _waiting_clients(context: Context) -> Iterator[Use]:
    return context.stream_limiter.uses()


def _topics(context: Context) -> Iterator[Use]:
    yield Use(len(context.broker.state.catalogue.by_name), context.config.topics.max_topics, "topics (topics.max_topics)")


def _partitions(context: Context) -> Iterator[Use]:
    most = max((len(topic.partitions) for topic in context.broker.state.catalogue.by_id.values()), default=0)
    yield Use(most, context.config.topics.max_partitions, "partitions of one topic (topics.max_partitions)")


def _groups(context: Context) -> Iterator[Use]:
    count = len(context.broker.state.groups.committed) + len(context.rocket.committed().committed)
    yield Use(count, context.config.topics.max_groups, "consumer groups (topics.max_groups)")


def _members(context: Context) -> Iterator[Use]:
    most = context.broker.group_activity.members.most_of_one_token(now_ms())
    yield Use(most, context.config.topics.max_members_per_token, "group members of one token (topics.max_members_per_token)")


def _queues(context: Context) -> Iterator[Use]:
    yield Use(len(context.broker.state.queues.by_id), context.config.topics.max_groups, "queues (topics.max_groups)")


def _schedules(context: Context) -> Iterator[Use]:
    yield Use(context.schedules.scheduler.count(), registry.MAX_SCHEDULES, "schedules")


def _queries(context: Context) -> Iterator[Use]:
    yield Use(len(context.broker.state.streams.by_name), continuous.MAX_STREAMS, "continuous queries")


def _schemas(context: Context) -> Iterator[Use]:
    unit = "bytes of the list of schema versions (kv.max_value_bytes)"
    yield Use(context.schemas.directory_bytes(), context.config.kv.max_value_bytes, unit)


_METERS: Final[dict[Resource, Callable[[Context], Iterator[Use]]]] = {
    Resource.KV_STORE: _kv_store,
    Resource.ROCKET_MEMORY: _rocket_memory,
    Resource.IDEMPOTENCY_KEYS: _idempotency_keys,
    Resource.MEMORY: _memory,
    Resource.WAITING_CLIENTS: _waiting_clients,
    Resource.TOPICS: _topics,
    Resource.PARTITIONS: _partitions,
    Resource.GROUPS: _groups,
    Resource.GROUP_MEMBERS: _members,
    Resource.QUEUES: _queues,
    Resource.SCHEDULES: _schedules,
    Resource.QUERIES: _queries,
    Resource.SCHEMAS: _schemas,
}
"""The monitor measures the disk itself, because that needs a thread."""
