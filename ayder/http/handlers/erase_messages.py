"""The warnings and errors of an erasure, without the names that the client's token may not see."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import attrs

from ayder.broker.cleaning.erasure_streams import UncheckedRows
from ayder.broker.state.machine import StateMachine
from ayder.http.access.query_scopes import may_see_query
from ayder.http.api import erasures as api
from ayder.http.authentication.auth import DESCRIBE, Principal
from ayder.model.errors import AyderError, ErrorCode
from ayder.streams.continuous.erasing.planning import Problem, Unknown
from ayder.streams.continuous.erasing.readers import Lagging, Reader
from ayder.streams.continuous.erasing.routes import Place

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

    def undeclared(self, unknown: Sequence[Unknown]) -> AyderError:
        """Return the error for an erasure that could reach these outputs."""
        problems = [f"{self._output_name(item.place)} {self._remedy(item)}" for item in unknown[:_MAX_NAMED]]
        message = (
            f"nothing was erased, because it is not known whose some rows are: {'; '.join(problems)}. Then repeat the request, "
            'or send "partial":true (--partial) to erase the rest now'
        )
        return AyderError(ErrorCode.UNDECLARED_OUTPUT, message, outputs=self.visible_outputs(unknown[:_MAX_NAMED]))

    def visible_outputs(self, unknown: Sequence[Unknown]) -> list[api.UnknownOutput]:
        outputs: list[api.UnknownOutput] = []
        for item in unknown:
            if name := self._visible_name(item.place):
                remedy = self._remedy(item)
                outputs.append(
                    {"table": name, "remedy": remedy} if isinstance(item.place, str) else {"topic": name, "remedy": remedy}
                )
        return outputs

    def _remedy(self, item: Unknown) -> str:
        if not (name := self._visible_name(item.place)):
            return "needs the attention of an administrator"
        sources = ", ".join(map(self._output_name, item.sources)) or "a topic that is not erased"
        command = f"ayder erase {'--declare-table' if isinstance(item.place, str) else '--declare'} {name}"
        match item.problem:
            case Problem.UNDECLARED:
                choices = " or ".join(map(shlex.quote, item.choices))
                return (
                    f"is undeclared: run `{command} --person FIELD` if {choices or 'a field'} holds people's keys, "
                    f"or else `{command} --no-person`"
                )
            case Problem.LOOKUPS:
                return (
                    f"is undeclared, and has data that a pipeline has looked up: run `{command} --person _key` if that data "
                    f"belongs to each row's key, or `{command} --no-person` if it is about nobody. If it belongs to another "
                    "column, give the pipeline --person COLUMN, and delete its earlier rows and their copies, or let them expire"
                )
            case Problem.NOT_IN_KEY:
                return (
                    "has rows of an earlier release whose keys do not show whose they are: wait until they and their copies "
                    "have expired, or delete them"
                )
            case Problem.MERGED:
                return f"also gets records under their own keys from {sources}: name that in topics too, or name this output"
            case Problem.COPIES:
                return f"has copies, which belong to their keys in {sources}: name that in topics too"

    def incomplete(self, left_out: Sequence[Place], reports: Collection[UncheckedRows]) -> str:
        """Return why an erasure will never be done, or an empty string if it has covered everything."""
        problems = []
        if left_out:
            listed = ", ".join(map(self._output_name, left_out[:_MAX_NAMED]))
            more = f" and {len(left_out) - _MAX_NAMED:,} more" if len(left_out) > _MAX_NAMED else ""
            problems.append(f"copies of the erased records may remain in {listed}{more}. Declare them, and repeat the erasure")
        if reports:
            problems.append(self._cut_off_rows(reports))
        return ". Also, ".join(problems)

    def _visible_name(self, place: Place) -> str:
        """Return the name of a table, or of a topic that may be deleted. It is empty if the token may not see it."""
        if isinstance(place, str):
            return place if self._principal.allows("admin") or self._principal.allows("kv", place) else ""
        catalogue = self._state.catalogue
        topic = catalogue.by_id.get(place)
        name = dict(catalogue.deleted).get(place, "") if topic is None else topic.name
        return name if name and self._principal.allows(DESCRIBE, name) else ""

    def _output_name(self, place: Place) -> str:
        name = self._visible_name(place)
        return f"the {'table' if isinstance(place, str) else 'topic'} {repr(name) if name else _HIDDEN}"

    def _cut_off_rows(self, reports: Collection[UncheckedRows]) -> str:
        tables = ", ".join(
            f"{report.rows:,} in {self._output_name(report.namespace)} of query {self._query_name(report.stream)}"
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
