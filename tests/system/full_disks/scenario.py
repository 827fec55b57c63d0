"""Draws what a seed of the search does."""

import random

import attrs

MIB = 1 << 20
FILLERS = ("records", "keys", "results", "another program")
WORKERS = ("nacks", "lets leases expire", "keeps its result", "drops its result", "writes nothing")
INCIDENTS = ("a follower restarts", "the leader restarts", "a member is emptied", "the queues are resumed")


@attrs.frozen(kw_only=True)
class Fill:
    """One episode, from disks with space to full ones and back."""

    filler: str
    incidents: tuple[str, ...]
    """What happens while the disks are full, in this order."""
    deleted_share: float
    """How much of the filler's data the operator deletes."""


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


def draw(seed):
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
