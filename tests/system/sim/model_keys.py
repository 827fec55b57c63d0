"""Keys on the model of a disk: its snapshots carry all of them, and a store that is behind or lost is filled from there.

Owns: the bytes of such a snapshot, and which store a restarting node goes on with. Must not know: the cluster. What applies and
replays is the real ``ayder/kv/state_machine.py``.
"""

from __future__ import annotations

import random
from collections.abc import Iterator

import msgspec

from ayder.broker.broker import Broker
from ayder.kv.backend import KvDamaged, KvStats
from ayder.kv.items import verify_item
from ayder.kv.overlay import merged
from ayder.kv.recovery import fill
from ayder.kv.state_machine import KvStateMachine
from ayder.model.entries import LogIndex
from tests.system.sim.disk import Crash, Disk
from tests.system.sim.key_store import SimLmdb

__all__ = ["KeyedDisk"]


class _Image(msgspec.Struct, array_like=True, frozen=True):
    state: bytes
    facts: KvStats
    items: list[tuple[bytes, bytes]]


class _View:
    def __init__(self, image: _Image) -> None:
        self._image = image
        self.stats = image.facts

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        return iter(self._image.items)

    def history(self) -> Iterator[tuple[int, bytes]]:
        return iter(())


_decoder = msgspec.msgpack.Decoder(_Image)


class KeyedDisk(Disk):
    """A model of a disk with a store of keys on it."""

    def __init__(self, history_revisions: int) -> None:
        super().__init__()
        self._history_revisions = history_revisions
        self.store = self._new_store()
        self.rebuilds = 0

    def _new_store(self) -> SimLmdb:
        return SimLmdb(self._history_revisions, lambda: self.full)

    @staticmethod
    def capture(broker: Broker) -> bytes:
        """State and keys as they were applied. Raises ``KvDamaged``."""
        keys, items = broker.state.kv, []
        for key, item, stored in merged(keys._generations(), keys.backend, b"", None, 50):
            if stored:
                verify_item(key, item)
            items.append((key, item))
        return msgspec.msgpack.encode(_Image(broker.state.capture(), keys.stats, items))

    @staticmethod
    def state_in(data: bytes) -> bytes:
        """What of a snapshot is not keys."""
        return _decoder.decode(data).state

    def fill_from(self, data: bytes) -> SimLmdb:
        """A store with the keys of a snapshot, which takes the place of the one that was here."""
        self.store = store = self._new_store()
        full, self.full = self.full, False
        fill(store, _View(_decoder.decode(data)))
        self.full = full
        store.sync()
        return store

    def bring_up(self, keys: KvStateMachine, until: LogIndex) -> None:
        """The keys a restarting node begins with: of the store where the log goes on from it, else of the snapshot."""
        if self.store.condemned or not self.base[0] <= self.store.stats.applied_index <= self.last_index:
            self.rebuilds += 1
            if self.snapshot is not None:
                self.fill_from(self.snapshot.data)
            else:
                self.store = self._new_store()
            keys.begin(self.store)
        self.keys_rotten = self.store.rotten
        try:
            for entry in self.read(keys.applied_index + 1, until) if keys.applied_index < until else []:
                keys.replay(entry)
        except KvDamaged as damage:
            assert self.keys_rotten, ("S-6: keys are damaged and nobody damaged them", damage)
            raise Crash from damage
        keys.skip_to(until)

    def power_cut(self, rng: random.Random, *, torn: bool, rot: bool) -> None:
        """See ``Disk``."""
        super().power_cut(rng, torn=torn, rot=rot)
        if rng.random() < 0.7:
            self.store.power_cut(rng)

    def wipe(self) -> None:
        """See ``Disk``."""
        super().wipe()
        self.store = self._new_store()

    def lose_keys(self, choose: random.Random) -> bool:
        """The store is gone, or a bit in it turned over. Whether there was anything."""
        if self.store.rot(choose):
            self.keys_rotten = True
            return True
        return False
