"""What a node's log store can do beyond ``LogStore``. That is decided once, when the node starts."""

from __future__ import annotations

import attrs

from ayder.storage.capabilities import can_join_cluster, erases_records, frees_space, packs_records, serves_member
from ayder.storage.interface import (
    CompactingLogStore,
    ErasingLogStore,
    GrowingLogStore,
    LogStore,
    MemberLogStore,
    PackingLogStore,
)
from ayder.storage.internal_capabilities import RepairingLogStore, repairs_segments, reserve_of
from ayder.storage.reserve import Reserve


@attrs.frozen
class LogCapabilities:
    """Each field but ``reserve`` is the store itself if it implements that protocol, and otherwise ``None``."""

    compacting: CompactingLogStore | None
    erasing: ErasingLogStore | None
    packing: PackingLogStore | None
    repairing: RepairingLogStore | None
    member: MemberLogStore | None
    growing: GrowingLogStore | None
    reserve: Reserve | None

    @classmethod
    def of(cls, store: LogStore) -> LogCapabilities:
        return cls(
            compacting=store if frees_space(store) else None,
            erasing=store if erases_records(store) else None,
            packing=store if packs_records(store) else None,
            repairing=store if repairs_segments(store) else None,
            member=store if serves_member(store) else None,
            growing=store if can_join_cluster(store) else None,
            reserve=reserve_of(store),
        )
