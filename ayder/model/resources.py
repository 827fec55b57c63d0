"""The resources that can run out and stay so, and how an operator frees each one.

Every remedy works without a restart. ``tests/system/exhaustion`` fills each resource, and runs the commands that its error names.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Any, Final, NamedTuple

from ayder.model.errors import AyderError, ErrorCode


class Resource(StrEnum):
    """The values of the label ``resource`` in ``ayder_limit_use_ratio``."""

    DISK = auto()
    KV_STORE = auto()
    ROCKET_MEMORY = auto()
    IDEMPOTENCY_KEYS = auto()
    MEMORY = auto()
    WAITING_CLIENTS = auto()
    TOPICS = auto()
    PARTITIONS = auto()
    GROUPS = auto()
    GROUP_MEMBERS = auto()
    QUEUES = auto()
    SCHEDULES = auto()
    QUERIES = auto()
    SCHEMAS = auto()


REMEDIES: Final = {
    Resource.DISK: "find large topics with `ayder topic ls -l` and run `ayder topic trim TOPIC --before POSITION`",
    Resource.KV_STORE: "see what takes the space with `ayder kv usage`",
    Resource.ROCKET_MEMORY: "find large rocket topics with `ayder topic ls -l` and run `ayder topic set TOPIC --max-size SIZE`",
    Resource.IDEMPOTENCY_KEYS: "send larger batches, because each request has one key, or raise that limit",
    Resource.MEMORY: "add memory, or reduce the largest use that `ayder doctor` shows on that node",
    Resource.WAITING_CLIENTS: "see whose they are with `ayder top --tokens`, and stop those clients or remove their token",
    Resource.TOPICS: "find unused topics with `ayder topic ls` and run `ayder topic rm TOPIC`",
    Resource.PARTITIONS: "for more partitions, add a second topic with `ayder topic new TOPIC`",
    Resource.GROUPS: (
        "find unused groups with `ayder group ls`; run `ayder queue rm TOPIC GROUP` for a work queue, because applications can "
        "share its group, and otherwise `ayder group rm GROUP`"
    ),
    Resource.GROUP_MEMBERS: "stop those that `ayder group show GROUP` lists without partitions, or give some another token",
    Resource.QUEUES: "find unused queues with `ayder queue ls` and run `ayder queue rm TOPIC GROUP`",
    Resource.SCHEDULES: "find unused schedules with `ayder schedule ls` and run `ayder schedule rm NAME`",
    Resource.QUERIES: "find unused queries with `ayder stream ls` and run `ayder stream rm STREAM`",
    Resource.SCHEMAS: "find unused schemas with `ayder schema ls` and run `ayder schema rm SCHEMA`",
}


class Use(NamedTuple):
    """How much of one limit is used. ``unit`` says what is counted, and names the limit's setting if there is one."""

    used: int
    limit: int
    unit: str
    remedy: str = ""
    """Replaces the resource's usual remedy."""

    @property
    def ratio(self) -> float:
        return self.used / max(self.limit, 1)


class LimitReached(AyderError):
    """A request was rejected because a resource is used up.

    The public ``/ready`` repeats the message as a warning, so it must not contain a name from the request.
    """

    def __init__(self, resource: Resource, code: ErrorCode, problem: str, *, remedy: str = "", **details: Any) -> None:
        super().__init__(code, f"{problem}; {remedy or REMEDIES[resource]}", **details)
        self.resource = resource


class DiskFull(AyderError):
    """A request was rejected for lack of disk space."""

    def __init__(self, message: str) -> None:
        super().__init__(ErrorCode.STORAGE_FULL, message, resource=Resource.DISK.value)
