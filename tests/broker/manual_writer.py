"""A broker without a driver, whose blocks the test takes and persists itself."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

from ayder.broker.broker import Broker
from ayder.config.loading import load_config
from ayder.model.commands import CreateTopic, Retention
from ayder.model.entries import EntryKind, LogEntry
from ayder.raft.driver import Driver
from ayder.storage.memory import MemoryDisk, MemoryLogStore, MemoryOptions
from tests.support.brokers import broker_on
from tests.support.waiters import Waiter


def broker_by_hand(**settings_: int) -> Broker:
    """A broker with a ready but inactive driver; the test takes and applies blocks. Topic ``t`` has two partitions."""
    flags = {"storage.log": "memory", **{f"raft.{name}": str(value) for name, value in settings_.items()}}
    store = MemoryLogStore(MemoryDisk(), MemoryOptions())
    broker = broker_on(store, load_config(flags, {}, None))
    driver = SimpleNamespace(ready=True, alone=True, refuse_until_ns=0, poke=lambda: None, clock_ms=lambda: 0)
    driver.consensus = SimpleNamespace(last_index=-1)
    broker.attach(cast(Driver, driver))
    broker.proposals.admit(100).add_command(CreateTopic("t", 2, "sealed", Retention(), None, 9, 9), Waiter())
    write(broker)
    return broker


def take(broker: Broker) -> LogEntry | None:
    payload = broker.proposals.take_block()
    if payload is None:
        return None
    entry = LogEntry(broker.store.last_index + 1, 1, EntryKind.BLOCK, 0, payload)
    broker.proposals.proposed(entry)
    return entry


def persist(broker: Broker, entry: LogEntry) -> None:
    (placement,) = broker.store.append([entry], None)
    broker.apply(entry, placement)


def write(broker: Broker) -> None:
    while (entry := take(broker)) is not None:
        persist(broker, entry)
