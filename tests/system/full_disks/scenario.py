"""Draws what a seed of the search does."""

import random

import attrs

MIB = 1 << 20
FILLERS = ("records", "keys", "results", "another program")
WORKERS = ("nacks", "lets leases expire", "keeps its result", "drops its result", "writes nothing")
INCIDENTS = ("a follower restarts", "the leader restarts", "a member is emptied", "the queues are resumed")
ABSENCES = ("until the disks are full", "until the deletion")
BATCH_DISK_FACTOR = 4
"""Large batches get larger disks, because a follower's reserve must hold one entry."""


@attrs.frozen(kw_only=True)
class Fill:
    """One episode, from disks with space to full ones and back."""

    filler: str
    incidents: tuple[str, ...]
    """What happens while the disks are full, in this order."""
    deleted_share: float
    """How much of the filler's data the operator deletes."""
    absence: str | None = None
    """For how long a follower stays down, if it stops before the disks fill."""


@attrs.frozen(kw_only=True)
class Scenario:
    disk_bytes: tuple[int, ...]
    table_share: float
    """The size of the keys that are there from the start and are never deleted, relative to the smallest disk."""
    history_bytes: int
    """The default is larger than these disks, so the history of one fill would leave little space for a second."""
    value_bytes: int
    has_archive: bool
    has_commits: bool
    has_small_puts: bool
    """Whether the producer also notes its progress in a key, so that every segment has KV changes."""
    workers: tuple[str, ...]
    fills: tuple[Fill, ...]
    batch_bytes: int = 0
    """If it is set, a dozen producers send batches of this size, faster than the followers receive them."""
    has_larger_leader: bool = False
    """Whether the first leader's disk is enlarged, so that only its followers fill."""

    @property
    def needs_links(self):
        return bool(self.batch_bytes) or any(fill.absence or "a member is emptied" in fill.incidents for fill in self.fills)


def draw(seed):
    scenario = draw_plain(seed)
    if len(scenario.disk_bytes) == 1:
        return scenario

    choose = random.Random(f"cluster {seed}")
    fills = tuple(_with_absence(fill, choose) if choose.random() < 0.35 else fill for fill in scenario.fills)
    scenario = attrs.evolve(scenario, fills=fills, has_larger_leader=choose.random() < 0.4)
    if choose.random() < 0.2:
        return with_batches(scenario, choose.choice((1_000_000, 4_000_000)))
    return scenario


def _with_absence(fill, choose):
    absence = choose.choice(ABSENCES)
    # Each incident stops a member, and the cluster has none to spare until the absent one is back.
    return attrs.evolve(fill, absence=absence, incidents=() if absence == "until the deletion" else fill.incidents)


def with_batches(scenario, batch_bytes):
    return attrs.evolve(
        scenario,
        batch_bytes=batch_bytes,
        disk_bytes=tuple(BATCH_DISK_FACTOR * size for size in scenario.disk_bytes),
        table_share=scenario.table_share / BATCH_DISK_FACTOR,
        fills=(attrs.evolve(scenario.fills[0], filler="records"),),
    )


def draw_plain(seed):
    """Draw a scenario with one producer, in which all members run while the disks fill."""
    choose = random.Random(seed)
    disk_mib = choose.choice([(16,), (16,), (24,), (16, 16, 16), (16, 16, 16), (16, 16, 20), (14, 16, 24), (16, 24, 24)])
    fill_count = choose.choice((1, 1, 2))
    return Scenario(
        history_bytes=choose.choice((MIB, 64 * MIB)) if fill_count == 1 else MIB,
        disk_bytes=tuple(size * MIB for size in choose.sample(disk_mib, len(disk_mib))),
        table_share=choose.choice((0, 0.03, 0.1)),
        value_bytes=choose.choice((100_000, 200_000, 300_000)),
        has_archive=choose.random() < 0.2,
        has_commits=choose.random() < 0.5,
        has_small_puts=choose.random() < 0.5,
        workers=tuple(kind for kind in WORKERS if choose.random() < 0.35),
        fills=tuple(_draw_fill(choose) for _ in range(fill_count)),
    )


def _draw_fill(choose):
    return Fill(
        filler=choose.choice(("records", *FILLERS)),
        incidents=tuple(choose.sample(INCIDENTS, choose.choice((0, 1, 1, 2)))),
        deleted_share=choose.choice((1, 1, 0.6)),
    )
