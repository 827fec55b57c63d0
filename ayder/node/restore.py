"""Restores a backup, or the data directory of a stopped node, into an empty data directory. Everything here blocks.

The source and the configuration decide the identity of the restored node:

* *A node alone* keeps the cluster id of its log.
* *A member of the same cluster*: the archive does not have what the node promised after the backup, such as a vote. So the
  directory begins *damaged*, in a later incarnation, as after the replacement of a disk (ADR 0019): the node does not vote until
  the leader has brought it up to date. The archive spares the transfer of what it holds.
* *A new cluster* (``--new-cluster``) gets another cluster id, so that no node of the old cluster can connect to it. Its members
  are those of the configuration; its term goes on from that of the archive, without a vote. Every founder is restored from the
  same source. A data directory can only be restored this way (``restore_directory.py``).

Invariant: the archive is verified to the last byte before the directory is touched. Source: ADR 0024.
"""

from __future__ import annotations

import os
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from ayder.broker.state.checkpoint import without_membership
from ayder.config.settings import Config
from ayder.model.errors import CorruptLog
from ayder.node import members
from ayder.node.restore_directory import restore_directory
from ayder.node.verify import Findings, verify_archive
from ayder.storage.meta import MetaState
from ayder.storage.snapshots.archive import Archive, BackupManifest
from ayder.storage.snapshots.restore import restore_archive

__all__ = ["EXPIRY_NOTICE", "MEMBER_NOTICE", "WrongIdentity", "identity_for", "restore"]

EXPIRY_NOTICE: Final = (
    "retention and TTLs continue from where the restored data ends; to read it before anything expires, start every node with "
    "--set storage.pause_expiry=true"
)
"""Not for a restored member, whose log time is that of the running cluster."""
MEMBER_NOTICE: Final = (
    "this node rejoins its running cluster and votes once the leader has brought it up to date; if a majority of that cluster is "
    "lost, restore again with --new-cluster"
)


class WrongIdentity(Exception):
    """The archive does not fit the configuration; the text says what to change."""


def restore(path: str, config: Config, *, new_cluster: bool, incarnation: int) -> Findings:
    """Restore the backup or data directory at ``path`` into the empty data directory of ``config``; returns what was found.

    ``incarnation`` is above those of all earlier data directories of the node: the wall clock in microseconds. Raises
    ``CorruptLog``, ``WrongIdentity``, ``NotEmpty``, ``DirectoryInUse`` (nothing was touched), ``OSError``.
    """
    if os.path.isdir(path):
        return _restore_directory(path, config, new_cluster, incarnation)
    with closing(Archive(path)) as archive:
        findings = verify_archive(archive)
        if findings.damages:
            raise CorruptLog(f"{path} is a backup of damaged data: " + "; ".join(findings.damages[:3]))
        identity = identity_for(archive.manifest, config, new_cluster, incarnation)
        restore_archive(archive, config.storage.data_dir, identity, without_membership if new_cluster else bytes)
    findings.facts.append(MEMBER_NOTICE if identity.damaged else EXPIRY_NOTICE)
    return findings


def _restore_directory(path: str, config: Config, new_cluster: bool, incarnation: int) -> Findings:
    if not new_cluster:
        raise WrongIdentity(
            f"{path} is a directory, not a backup: start its node on it as it is, or add --new-cluster to start a new cluster "
            "from its data"
        )
    if Path(config.storage.data_dir).resolve().is_relative_to(Path(path).resolve()):
        raise WrongIdentity(f"{path} is left unchanged, so the new data directory must be outside it: choose one with --data")
    findings = restore_directory(path, config, partial(_founder_identity, config, incarnation))
    findings.facts.append(EXPIRY_NOTICE)
    return findings


def _founder_identity(config: Config, incarnation: int, old_cluster_id: str) -> MetaState:
    member, own = members.is_member(config), members.cluster_id(config).hex()
    if member and own == old_cluster_id:
        raise WrongIdentity(
            f"cluster.name is {config.cluster.name!r}, as in the cluster that the data comes from: give the new one another "
            "name, so that nodes of the old one cannot connect to it"
        )
    return MetaState(config.raft.node_id, own if member else os.urandom(16).hex(), incarnation)


def identity_for(manifest: BackupManifest, config: Config, new_cluster: bool, incarnation: int) -> MetaState:
    """The identity of the node that is made of a backup. Raises ``WrongIdentity``."""
    if new_cluster:
        return _founder_identity(config, incarnation, manifest.cluster_id)
    member, own = members.is_member(config), members.cluster_id(config).hex()
    if manifest.clustered and not member:
        raise WrongIdentity("this is the backup of a cluster: name its members (cluster.nodes), or use --new-cluster")
    if member and own != manifest.cluster_id:
        raise WrongIdentity(
            f"this is not a backup of cluster {config.cluster.name!r}: give the name it had, or use --new-cluster"
        )
    return MetaState(config.raft.node_id, manifest.cluster_id, incarnation, damaged=member)
