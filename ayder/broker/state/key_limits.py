"""The minimum lifetime of idempotency keys, and the limit on the memory that it may cost (ADR 0011).

Each partition remembers a fixed number of recent idempotency keys, its *window*. A burst of requests could push a key out before
its retry arrives, so a window also keeps every key for a minimum time. All partitions share one memory limit for those keys.
An optional *budget* limits all keys together (``key_sweeper.py``).
"""

from __future__ import annotations

from ayder.model.commands import SetIdempotencyPolicy
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.resources import LimitReached, Resource


class KeyLimits:
    """The idempotency policy, and each partition's *excess*: the memory of its idempotency keys beyond the configured number.

    Only the excess counts against the memory limit. Excess keys expire within the minimum key lifetime, so new keys are never
    rejected for longer than that.
    """

    __slots__ = ("budget_bytes", "changed", "excess", "excess_bytes", "is_over_budget", "policy")

    def __init__(self, policy: SetIdempotencyPolicy | None = None, budget_bytes: int = 0) -> None:
        self.policy = policy
        """The minimum lifetime and memory limit, or ``None`` until the cluster reaches feature level 2, which introduced them."""
        self.excess: dict[int, int] = {}
        """Excess bytes by partition id, for the partitions that have any."""
        self.excess_bytes = 0
        self.budget_bytes = budget_bytes
        """The limit for all windows together, or 0 for none."""
        self.is_over_budget = False
        """Whether the budget rejects the new keys of the entry that is being applied."""
        self.changed: set[int] = set()
        """The partitions whose windows have changed since the ``KeySweeper`` last ranked them."""

    def minimum_ms(self, window_entries: int) -> int:
        """Return the minimum lifetime of idempotency keys in a partition that remembers ``window_entries`` of them.

        It is 0 if there is no policy, or if the policy was set for another number of keys.
        """
        policy = self.policy
        return policy.minimum_ms if policy is not None and policy.window_entries == window_entries else 0

    @property
    def is_exhausted(self) -> bool:
        """Whether the idempotency keys that partitions keep beyond their configured number have reached the memory limit."""
        return self.policy is not None and self.excess_bytes >= self.policy.memory_bytes

    def is_reached(self, window_entries: int) -> bool:
        """Return whether the memory limit stops a partition from keeping more keys beyond its configured ``window_entries``."""
        return self.is_exhausted and self.minimum_ms(window_entries) > 0

    def set_excess(self, uid: int, size_bytes: int) -> None:
        """Record how much memory one partition's idempotency keys use beyond its window size."""
        self.excess_bytes += size_bytes - self.excess.pop(uid, 0)
        if size_bytes:
            self.excess[uid] = size_bytes

    def refusal(self) -> AyderError:
        problem = "too many idempotency keys arrived in the last two minutes, so nothing was stored"
        if self.is_over_budget:  # not ``LimitReached``, because ``IdempotencyKeeper`` warns of this
            message = (
                f"{problem}; retry later, send larger batches, or raise topics.idempotency_budget_bytes in each node's "
                "configuration file, which is reloaded without a restart"
            )
            return AyderError(ErrorCode.MEMORY_FULL, message, limit_bytes=self.budget_bytes)

        assert self.policy is not None
        remedy = "retry later, or send larger batches. The limit is topics.idempotency_memory_bytes"
        limit_bytes = self.policy.memory_bytes
        return LimitReached(Resource.IDEMPOTENCY_KEYS, ErrorCode.MEMORY_FULL, problem, remedy=remedy, limit_bytes=limit_bytes)
