"""What the leader remembers of members that have lapsed, so that a slow handler's work still counts. See ``members.py``."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

import attrs

from ayder.broker.sharing.assignments import Committer

_MAX_CLAIMS: Final = 50_000
_MAX_CLAIMS_IN_PARTITION: Final = 16


@attrs.define(eq=False)
class Claim:
    """A lapsed member's right to commit what it had read of one partition."""

    committer: Committer
    is_overtaken: bool


class Claims:
    """The claims since each partition's last reset. At a limit, the oldest are dropped, and their records are handled again."""

    def __init__(self) -> None:
        self._by_partition = OrderedDict[tuple[str, int], list[Claim]]()
        self._count = 0

    def on(self, group: str, uid: int) -> Sequence[Claim]:
        return self._by_partition.get((group, uid), ())

    def add(self, group: str, uid: int, claim: Claim) -> None:
        claims = [*self.on(group, uid), claim][-_MAX_CLAIMS_IN_PARTITION:]
        self.drop(group, uid)
        self._by_partition[group, uid] = claims
        self._count += len(claims)
        while self._count > _MAX_CLAIMS:
            self.drop(*next(iter(self._by_partition)))

    def drop(self, group: str, uid: int) -> None:
        self._count -= len(self._by_partition.pop((group, uid), ()))

    def drop_group(self, group: str) -> None:
        for key in [key for key in self._by_partition if key[0] == group]:
            self.drop(*key)
