"""Mistakes in keys, their time, their housekeeping, and snapshots on their way; what notices them is the simulator.

The list goes on where ``part_mutants.py`` ends.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import ayder.kv.flusher as kv_flusher
import ayder.kv.idempotency as kv_retries
import ayder.node.data_directory as data_directory
import ayder.storage.snapshots.install as snapshot_install
from ayder.broker.timekeeping import Timekeeper
from ayder.kv.backend import EMPTY_STATS, KvBatch, KvDamaged
from ayder.kv.expiry_loop import ExpiryLoop
from ayder.kv.flusher import KvFlusher
from ayder.kv.items import ChangeKind, encode_item
from ayder.kv.snapshots import KvSnapshots
from ayder.kv.state_machine import KvStateMachine
from ayder.model.entries import LogEntry
from ayder.model.errors import CorruptLog
from ayder.raft.raft_log import RaftLog
from tests.storage.followers import follower_with_another_log, node_that_voted, receive
from tests.support.disks import RecordingFiles
from tests.system.sim.key_store import SimLmdb
from tests.system.sim.mutant import Mutant

__all__ = ["KEY_MUTANTS", "cut_segment", "mixed_set", "rotten_export"]


# -- meaning --------------------------------------------------------------------------------------------------------------
_visible = KvStateMachine._visible_version
_remove = KvStateMachine._remove
_put = KvStateMachine._put
_begin = KvStateMachine.begin
_get = KvStateMachine.get


def _condition_sees_expired(item: bytes | None, log_time_ms: int) -> int:
    """A condition takes no notice of expiry: a read says that the key is gone, and it cannot be made anew."""
    return _visible(item, 0)


_unseen_expiry = staticmethod(_condition_sees_expired)


def _expiry_by_key(self: KvStateMachine, payload: bytes, position: int, length: int, entry: LogEntry) -> Any:
    """A stale expiry removes what was put since."""
    from ayder.kv.commands import KvExpired, decode_expire

    removed = 0
    for key, _ in decode_expire(payload, position, length):
        old = self._current(key)
        if old is not None:
            self._remove(key, old, ChangeKind.EXPIRE)
            removed += 1
    return KvExpired(removed)


def _version_by_key(self: KvStateMachine, key: bytes, old: bytes | None, kind: ChangeKind) -> None:
    """A key that goes gives its version back."""
    _remove(self, key, old, kind)
    self.revision -= 1


def _read_by_the_clock(self: KvStateMachine, key: bytes) -> Any:
    """A read takes what the store still has: expired or not."""
    log_time_ms, self.log_time_ms = self.log_time_ms, 0
    try:
        return _get(self, key)
    finally:
        self.log_time_ms = log_time_ms


def _nothing_skipped(self: KvStateMachine, backend: Any) -> None:
    """The store forgets how far it had come: what is in there already is applied again."""
    _begin(self, backend)
    self.applied_index = 0


def _retries_forgotten(store: Any, identity: bytes, window_ms: int, log_time_ms: int) -> None:
    """Every request is the first."""


# -- time -----------------------------------------------------------------------------------------------------------------
def _age_by_the_wall_clock(self: Timekeeper, _timestamps: Any, by_ms: int, *_rest: Any) -> None:
    """A clock that was set ahead counts as time that passed."""
    self.clock.advance(max(by_ms, 0))


def _never_remember(self: RaftLog, index: int, term: int) -> None:
    """A log that begins right behind the set that is offered: who has taken it is offered it again."""


async def _never_expire(self: ExpiryLoop, now_ms: int) -> None:
    """What is due stays."""
    self._tick_if_stale(now_ms)


# -- housekeeping -----------------------------------------------------------------------------------------------------------
async def _release_everything(self: KvFlusher, segments: Sequence[Any], limit: int) -> list[Any]:
    """Checkpoints cover it, so it may go: nobody asked for the keys."""
    return list(segments)


def _export_of_nothing(self: KvSnapshots, index: int) -> list[str]:
    """A set has no export: whoever installs it begins with the keys of the segments."""
    return []


# -- snapshots on their way -----------------------------------------------------------------------------------------------
def _keep_checkpoints(store: Any, checkpoints: Any, exports: Sequence[int] = ()) -> bool:
    """After a cut checkpoints stay that cover a segment without a footer."""
    if store.damaged:
        checkpoints.drop_after(store.last_index)
    return _mend(_Whole(store), checkpoints, exports)


_mend = data_directory.reconcile_log


class _Whole:
    """A store that says it is whole."""

    damaged = False

    def __init__(self, store: Any) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


# -- directed ---------------------------------------------------------------------------------------------------------------
def rotten_export() -> None:
    """An export of a store in which a bit has turned over is not made: the log would leave on its word."""
    store = SimLmdb(10)
    item = bytearray(encode_item(b"k", 1, 0, b"value"))
    item[-1] ^= 1
    store.write(KvBatch({b"k": bytes(item)}, (), (), (), EMPTY_STATS))
    with store.view() as view:
        try:
            found = list(vars(kv_flusher)["_Verified"](view).items())
        except KvDamaged:
            return
    raise AssertionError("S-6: an export of what was not written", found)


def cut_segment() -> None:
    """A log that was cut at the end of what had been a sealed segment: its entries are applied again, to know what is in it."""
    stands = {5: b"the state at the end of the segment"}
    store = SimpleNamespace(
        damaged=True, first_index=1, last_index=5, unsealed_first_index=1, opening_warnings=()
    )  # fmt: skip
    checkpoints = SimpleNamespace(
        drop_after=lambda index: [stands.pop(at) for at in list(stands) if at > index],
        newest=lambda: max(stands.items(), default=None),
    )
    assert vars(data_directory)["reconcile_log"](store, checkpoints) and not stands, ("S-4: records without an index", stands)


def mixed_set() -> None:
    """A follower that has parts of one leader's snapshot and gets the rest of another's does not take them for one log."""
    files = RecordingFiles()
    follower_with_another_log(files)
    receive(node_that_voted(5).pin(), files)
    try:
        receive(node_that_voted(6).pin(), files)
    except CorruptLog:
        return
    raise AssertionError("S-1: segments that do not continue each other")


KEY_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        "a condition sees keys that expired",
        ((KvStateMachine, "_visible_version", _unseen_expiry),),
        seeds=1,
    ),
    Mutant("a stale expiry removes a key put since", ((KvStateMachine, "_expire", _expiry_by_key),), seeds=4),
    Mutant("versions are used again", ((KvStateMachine, "_remove", _version_by_key),), seeds=1),
    Mutant("reads see keys that expired", ((KvStateMachine, "get", _read_by_the_clock),), seeds=4),
    Mutant("what the store of keys holds is applied again", ((KvStateMachine, "begin", _nothing_skipped),), seeds=2),
    Mutant("repeated puts are not recognised", ((kv_retries, "find", _retries_forgotten),), seeds=4),
    Mutant("log time follows jumps of the clock", ((Timekeeper, "_correct", _age_by_the_wall_clock),), seeds=14),
    Mutant("the term of what a snapshot ends with is forgotten", ((RaftLog, "remember", _never_remember),)),
    Mutant("keys that are due stay", ((ExpiryLoop, "_remove_due", _never_expire),), seeds=53),
    Mutant("an export is made of what was not read", ((kv_flusher, "_Verified", lambda view: view),), directed="rotten_export"),
    Mutant("the log leaves without the keys", ((KvFlusher, "release", _release_everything),)),
    Mutant("a snapshot without the keys", ((KvSnapshots, "names", _export_of_nothing),)),
    Mutant(
        "segments of two nodes become one log",
        ((snapshot_install, "_check_is_one_log", lambda *of_a_set: None),),
        directed="mixed_set",
    ),
    Mutant(
        "a cut segment stays covered by a checkpoint",
        ((data_directory, "reconcile_log", _keep_checkpoints),),
        directed="cut_segment",
    ),
)
