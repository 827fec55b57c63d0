"""Applies erasures to the tables of deleted queries. The leader does this in the background, for all pending erasures at once."""

from __future__ import annotations

from contextlib import suppress

from ayder.broker.cleaning.erasure_streams import DELETED_TABLES_MARK, pending_for_deleted_tables
from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.links import QueryLink, stored_links
from ayder.broker.writing.proposer import Proposer
from ayder.model.entries import LogIndex
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.erasing.routes import writer_of
from ayder.streams.continuous.erasing.table_rows import RowCleaner, in_declared_fields
from ayder.streams.continuous.erasing.values import ErasedKeys
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import table_of
from ayder.streams.continuous.state_store import kv_command

_ROWS_AT_ONCE = 250


async def clean_deleted_tables(state: StateMachine, proposer: Proposer, done_index: LogIndex) -> None:
    """Make one pass. Repeat it while erasures are pending. Raises ``AyderError`` and ``KvDamaged``."""
    erasures = pending_for_deleted_tables(state, done_index)
    if not erasures:
        return
    rows = 0
    for link in [link for link in stored_links(state.kv) if isinstance(link, QueryLink)]:
        with suppress(SpecRefused):  # a later release has written it
            spec = decode_spec(link.definition)
            if table_of(spec) is None:
                continue
            in_fields = in_declared_fields(spec, writer_of(link.definition), erasures)
            keys = {path: ErasedKeys(of_field) for path, of_field in in_fields.items()}
            async for commands in RowCleaner(state, spec, erasures, keys, set().union(*link.source_ids)).changes(link.revision):
                for tag, body in commands:
                    proposer.submit(tag, body, None, purpose=Purpose.DELETION)
                rows += 1
                if not rows % _ROWS_AT_ONCE:
                    await proposer.drain()
    if rows:  # the commands had no waiters, so only a pass that finds nothing shows that they took effect
        await proposer.drain()
        return
    await proposer.execute_encoded(
        *kv_command(DELETED_TABLES_MARK, erasures[-1].index.to_bytes(8, "big")), purpose=Purpose.DELETION
    )
