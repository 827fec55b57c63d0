"""Tells which of the protocols in ``interface.py`` a log store implements: plug-ins need not have all of them.

Must not know: what a node does without one.
"""

from __future__ import annotations

from typing import Any, TypeGuard

from ayder.storage.interface import (
    CompactingLogStore,
    ErasingLogStore,
    FillingLogStore,
    GrowingLogStore,
    LogStore,
    MemberLogStore,
    RevocableLogStore,
    SnapshotLogStore,
)

__all__ = [
    "erases_records",
    "fills_ahead",
    "frees_space",
    "has_segment_files",
    "may_be_marked",
    "may_grow",
    "missing_names",
    "serves_member",
]


def missing_names(store: object, protocol: type[Any]) -> list[str]:
    """The names that a protocol lists and a store lacks. Names that the store finds by ``__getattr__`` are there."""
    return [name for name in dir(protocol) if not name.startswith("_") and not hasattr(store, name)]


def serves_member(store: LogStore) -> TypeGuard[MemberLogStore]:
    """Whether a member of a cluster can run on the store."""
    return not missing_names(store, MemberLogStore)


def may_be_marked(store: object) -> TypeGuard[RevocableLogStore]:
    """Whether the store can be marked as damaged while it is open."""
    return hasattr(store, "mark_damaged")


def may_grow(store: object) -> TypeGuard[GrowingLogStore]:
    """Whether the cluster of the store can change while it is open."""
    return not missing_names(store, GrowingLogStore)


def fills_ahead(store: object) -> TypeGuard[FillingLogStore]:
    """Whether the store uses the time between two appends."""
    return hasattr(store, "fill_ahead")


def frees_space(store: LogStore) -> TypeGuard[CompactingLogStore]:
    """Whether the store frees disk space soon."""
    return not missing_names(store, CompactingLogStore)


def erases_records(store: LogStore) -> TypeGuard[ErasingLogStore]:
    """Whether erased records can leave the store."""
    return not missing_names(store, ErasingLogStore)


def has_segment_files(store: LogStore) -> TypeGuard[SnapshotLogStore]:
    """Whether snapshots and backups can be made of the store."""
    return not missing_names(store, SnapshotLogStore)
