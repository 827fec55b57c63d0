"""Consumer groups: reading from the committed offsets, and committing new ones."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Generic

from ayder.client.plans import Backend, Pages, Plan, ResourceBase, W, call, pages
from ayder.client.reading import Options, Reader, Start, from_parameter
from ayder.client.records import Record, as_bytes
from ayder.client.retry_policy import Call, json_of
from ayder.client.session import Resource, Session, path_segment

__all__ = ["Group", "GroupRecord"]


class Group(Resource[W]):
    """A consumer group, which stores a committed offset for each partition. Get one from ``client.group(name)``."""

    def __init__(self, session: Session, name: str) -> None:
        super().__init__(session)
        self.name = name
        self._path = f"/broker/groups/{path_segment(name)}"

    @pages
    def read(
        self,
        topic: str,
        start: Start | None = None,
        *,
        follow: bool = False,
        limit: int | None = None,
        partition: int | Sequence[int] | None = None,
    ) -> Pages[GroupRecord[W]]:
        """Iterate over the records after the group's committed offsets. Reading does not commit; call ``record.commit()``.

        Args:
            topic: The name of the topic.
            start: Where to start instead of the committed offsets, in any form that ``Topic.read`` accepts.
            follow: Whether to wait for new records at the end, and for the topic if it does not exist yet.
            limit: The maximum number of records.
            partition: The partition or partitions to read. Default: all.

        Raises:
            NotFound: The topic or a partition does not exist, or the topic was recreated during the iteration.
        """
        partitions = [partition] if isinstance(partition, int) else partition
        begin = None if start is None else from_parameter(start, self._session.now())
        options = Options(begin, follow, limit, partitions, path_segment(self.name) and self.name)
        return Reader(self._session.policy, topic, partial(GroupRecord[W], group=self), options)

    @call
    def commit(self, *records: Record) -> Plan[None]:
        """Mark these records, and all earlier ones in their partitions, as processed. The offsets are committed atomically."""
        return self.commit_plan(records)

    def commit_plan(self, records: Iterable[Record]) -> Plan[None]:
        """Return the operation that commits offsets, for ``Group.commit`` and a record's ``commit``. For internal use."""
        newest: dict[tuple[str, int], int] = {}
        for record in records:
            where = record.topic, record.partition
            newest[where] = max(record.offset + 1, newest.get(where, 0))
        commits = [
            {"topic": topic, "group": self.name, "partition": partition, "next_offset": offset}
            for (topic, partition), offset in newest.items()
        ]
        return self._session.policy.execute(Call("POST", "/broker/commit", lambda _reply: None, body=as_bytes(commits)))

    @call
    def seek(self, topic: str, to: Start, *, partition: int | None = None) -> Plan[None]:
        """Move the group's committed offsets in a topic, forwards or backwards.

        Args:
            topic: The name of the topic.
            to: ``"earliest"``, ``"latest"``, ``-10`` for the last ten records, a ``datetime``, a ``timedelta``
                before now, or the next offset to read.
            partition: The only partition to move. Required if ``to`` is an offset.

        Raises:
            ValueError: ``to`` is an offset and no partition is given, or it is a time without a time zone.
            NotFound: The topic or the partition does not exist.
        """
        where = from_parameter(to, self._session.now())
        if where.isdecimal():
            if partition is None:
                raise ValueError("seeking to an offset requires a partition: pass partition=NUMBER")
            fields: dict[str, object] = {"group": self.name, "next_offset": int(where), "reset": True}
            path = "/broker/commit"
        else:
            fields, path = {"to": where}, f"{self._path}/reset"
        fields |= {"topic": topic} if partition is None else {"topic": topic, "partition": partition}
        return self._session.policy.execute(Call("POST", path, lambda _reply: None, body=as_bytes(fields)))

    @call
    def info(self) -> Plan[Mapping[str, Any]]:
        """Return the group's committed offsets and lag. Raises ``NotFound`` if the group does not exist."""
        return self._session.policy.execute(Call("GET", self._path, json_of, changes=False))

    @call
    def delete(self) -> Plan[None]:
        """Delete the group and its committed offsets."""
        return self._session.policy.execute(Call("DELETE", self._path, lambda _reply: None))


@dataclass(frozen=True)
class GroupRecord(Record, ResourceBase[W], Generic[W]):
    """A record that was read by a consumer group and can be committed."""

    group: Group[W] = field(kw_only=True, repr=False, compare=False)

    @property
    def backend(self) -> Backend:
        return self.group.backend

    @call
    def commit(self) -> Plan[None]:
        """Mark this record, and all earlier ones in its partition, as processed. The group resumes after it."""
        return self.group.commit_plan([self])
