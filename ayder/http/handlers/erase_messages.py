"""The warnings and errors of an erasure, without the names that the client's token may not see."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import attrs

from ayder.broker.cleaning.erasure_streams import UncheckedRows
from ayder.broker.state.machine import StateMachine
from ayder.http.access.query_scopes import may_see_query
from ayder.http.authentication.auth import DESCRIBE, Principal
from ayder.model.errors import AyderError, ErrorCode
from ayder.streams.continuous.erasure_notes import Reason, Unchecked
from ayder.streams.erasing.readers import Lagging, Reader

logger = logging.getLogger("ayder.eraser")

_MAX_NAMED: Final = 100
_HIDDEN: Final = "(name hidden from this token)"
_NOT_READ: Final = "the key's tombstone has not been read by {}"
_NOT_CONVERTED: Final = "the key's last record has not been read by {}, which may have to write a tombstone"
_ERASED_UNREAD: Final = "an erased tombstone had not been read by {}; delete the key from any copy that they keep outside ayder"
_ERASED_UNCONVERTED: Final = (
    "an erased key's last record had not been read by {}, so their output may lack a tombstone; "
    "delete the key from any copy of that output outside ayder"
)
_NOT_SEARCHED: Final = (
    "an erased tombstone may not have been read by {}, whose backlog could not be searched to its end; "
    "check any copy that they keep outside ayder"
)
_MAY_BE_INCOMPLETE: Final = (
    "the continuous query {} cuts off table keys over 380 bytes and leaves key fields out of its rows; if it has such rows, "
    "they cannot be checked, and the erasure's status will have `incomplete` instead of becoming done"
)
_REASONS: Final = {
    Reason.RECORDS_GONE: "its rows have other keys, and some of their records have been deleted",
    Reason.TOO_MANY: "its rows have other keys, and there are too many to search",
    Reason.INDISTINCT: "some of its rows cannot be told from other people's",
    Reason.JOINED: "a pipeline has joined the erased data into its rows",
    Reason.UNKNOWN: "a pipeline of an earlier release has written its rows",
}
_UNCHECKED_ADVICE: Final = (
    "If such an output has the person's keys, name the topic in topics, or the rows in stored. Otherwise delete it, build it "
    "again from its source, and repeat the erasure"
)


@attrs.frozen
class ErasureMessages:
    """Builds the messages for one client."""

    _principal: Principal
    _state: StateMachine

    def refusal(self, holding: set[Reader]) -> AyderError:
        """Return the error for an erasure that has waited in vain for these readers."""
        problems = [text.format(self._visible(readers)) for text, readers in _by_kind(holding, _NOT_READ, _NOT_CONVERTED)]
        message = (
            f"nothing was erased, because {'; '.join(problems)}. Repeat the request once they have caught up, "
            'or send "force":true (--force) to erase the key anyway'
        )
        return AyderError(ErrorCode.CONDITION_FAILED, message)

    def lagging_warnings(self, lagging: Lagging) -> Iterator[str]:
        """Yield the warnings about an erasure's readers. They are logged too, because a retry could not find the tombstones."""
        unread = _by_kind(lagging.unread, _ERASED_UNREAD, _ERASED_UNCONVERTED)
        for text, readers in (*unread, (_NOT_SEARCHED, lagging.unchecked)):
            if readers:
                logger.warning("%s", text.format(_listed(readers)))
                yield text.format(self._visible(readers))

    def may_be_incomplete(self, query: str) -> str:
        return _MAY_BE_INCOMPLETE.format(self._query_name(query))

    def spared(self, topic: str) -> str:
        """Only an administrator can erase from all topics, so the name is not hidden."""
        return (
            f"records in the topic {topic!r} have an erased key, but were kept, because a query or pipeline has given that key "
            "to copies of other records; if they are the person's, name the topic in topics"
        )

    def incomplete(self, outputs: Sequence[Unchecked], reports: Collection[UncheckedRows] = ()) -> str:
        """Return why an erasure will never be done, or an empty string if it has checked everything."""
        problems = []
        if outputs:
            listed = "; ".join(f"{self._output_name(item.output)}, as {_REASONS[item.reason]}" for item in outputs[:_MAX_NAMED])
            more = f"; and {len(outputs) - _MAX_NAMED:,} more" if len(outputs) > _MAX_NAMED else ""
            problems.append(f"copies of the erased records may remain in {listed}{more}. {_UNCHECKED_ADVICE}")
        if reports:
            problems.append(self._cut_off_rows(reports))
        return ". Also, ".join(problems)

    def _output_name(self, output: int | str) -> str:
        if isinstance(output, str):
            return f"the table {self._table_name(output)}"
        topic = self._state.catalogue.by_id.get(output)
        if topic is None:
            return "a topic that has been deleted since"
        return f"the topic {repr(topic.name) if self._principal.allows(DESCRIBE, topic.name) else _HIDDEN}"

    def _cut_off_rows(self, reports: Collection[UncheckedRows]) -> str:
        tables = ", ".join(
            f"{report.rows:,} in the table {self._table_name(report.namespace)} of query {self._query_name(report.stream)}"
            for report in reports
        )
        return (
            f"rows whose keys are cut off could not be checked, and may still hold the erased data: {tables}. Delete the rows "
            "whose keys have 380 bytes, recreate the query, and repeat the erasure"
        )

    def _visible(self, readers: set[Reader]) -> str:
        visible = {reader for reader in readers if self._may_see(reader)}
        names = [_listed(visible)] if visible else []
        if visible != readers:
            names.append("groups or queries that are hidden from this token")
        return ", and ".join(names)

    def _may_see(self, reader: Reader) -> bool:
        return self._may_see_query(reader.name) if reader.is_query else self._principal.allows(DESCRIBE, reader.topic)

    def _may_see_query(self, name: str) -> bool:
        return self._principal.allows("admin") or may_see_query(self._principal, self._state.streams.by_name.get(name))

    def _query_name(self, name: str) -> str:
        return repr(name) if self._may_see_query(name) else _HIDDEN

    def _table_name(self, namespace: str) -> str:
        is_visible = self._principal.allows("admin") or self._principal.allows("kv", namespace)
        return repr(namespace) if is_visible else _HIDDEN


def _by_kind(readers: set[Reader], unread_text: str, unconverted_text: str) -> Iterator[tuple[str, set[Reader]]]:
    """Pair the readers that need a tombstone, and those that may have to write one, with their texts."""
    converting = {reader for reader in readers if reader.makes_tombstones}
    if readers != converting:
        yield unread_text, readers - converting
    if converting:
        yield unconverted_text, converting


def _listed(readers: Collection[Reader]) -> str:
    names = ", ".join(map(str, sorted(readers)[:_MAX_NAMED]))
    return names if len(readers) <= _MAX_NAMED else f"{names} and {len(readers) - _MAX_NAMED:,} more"
