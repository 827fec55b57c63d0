"""Consumer groups: reading where a group is, and committing how far it came.

Owns: records that know their group. Must not know: how pages are fetched.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Generic

from ayder.client.plans import Backend, Pages, Plan, ResourceBase, W, call, pages
from ayder.client.reading import Options, Reader, Start, from_parameter
from ayder.client.records import Record, as_bytes
from ayder.client.rules import Call, json_of
from ayder.client.session import Resource, Session, path_segment

__all__ = ["Group", "GroupRecord"]


class Group(Resource[W]):
    """A consumer group: a name with committed offsets."""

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
        """The records behind those that the group committed. Reading commits nothing: see ``GroupRecord.commit``."""
        partitions = [partition] if isinstance(partition, int) else partition
        begin = None if start is None else from_parameter(start, self._session.now())
        options = Options(begin, follow, limit, partitions, path_segment(self.name) and self.name)
        return Reader(self._session.policy, topic, partial(GroupRecord[W], group=self), options)

    @call
    def commit(self, *records: Record) -> Plan[None]:
        """These records and those before them in their partitions are processed. All commits or none."""
        return self.commit_plan(records)

    def commit_plan(self, records: Iterable[Record]) -> Plan[None]:
        """See ``commit``."""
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
        """Move the group in a topic, back too: ``"earliest"``, ``"latest"``, ``-10``, a time. One partition takes an offset."""
        where = from_parameter(to, self._session.now())
        if where.isdecimal():
            if partition is None:
                raise ValueError("an offset belongs to a partition: say which")
            fields: dict[str, object] = {"group": self.name, "next_offset": int(where), "reset": True}
            path = "/broker/commit"
        else:
            fields, path = {"to": where}, f"{self._path}/reset"
        fields |= {"topic": topic} if partition is None else {"topic": topic, "partition": partition}
        return self._session.policy.execute(Call("POST", path, lambda _reply: None, body=as_bytes(fields)))

    @call
    def info(self) -> Plan[Mapping[str, Any]]:
        """Committed offsets and lag."""
        return self._session.policy.execute(Call("GET", self._path, json_of, changes=False))

    @call
    def delete(self) -> Plan[None]:
        """Forget the group."""
        return self._session.policy.execute(Call("DELETE", self._path, lambda _reply: None))


@dataclass(frozen=True)
class GroupRecord(Record, ResourceBase[W], Generic[W]):
    """A record that was read for a group."""

    group: Group[W] = field(kw_only=True, repr=False, compare=False)

    @property
    def backend(self) -> Backend:
        """See ``ResourceBase``."""
        return self.group.backend

    @call
    def commit(self) -> Plan[None]:
        """This record and those before it in its partition are processed: the group goes on behind it."""
        return self.group.commit_plan([self])
