"""``ayder restore``: create a data directory from a backup, or from an archive at a point in time."""

from __future__ import annotations

import argparse
import time

from ayder.cli.output.progress import Progress
from ayder.config.loading import ConfigError
from ayder.config.settings import Config
from ayder.formats.rfc3339 import parse_time


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``ayder restore``, other than the settings flags."""
    parser.add_argument(
        "source",
        metavar="BACKUP|DIR|URL",
        help="a backup file, a stopped node's data directory, or an archive: s3://… or file:///…",
    )
    parser.add_argument(
        "--until",
        metavar="TIME",
        help="restore an archive to this point in time, such as 2026-01-31T12:00:00Z (default: the latest)",
    )
    parser.add_argument(
        "--history",
        metavar="NAME",
        help="the history (one continuous archived log) to restore if the archive has several; without this flag, the error "
        "lists their names",
    )
    parser.add_argument(
        "--allow-unencrypted", action="store_true", help="accept archive objects from before archive.encryption_key was set"
    )
    parser.add_argument(
        "--skip-damaged", action="store_true", help="save whatever is readable in damaged data, and list what is lost"
    )
    parser.add_argument(
        "--new-cluster",
        action="store_true",
        help="use the restored data to start a new cluster of the configured nodes; implied for a standalone node's backup or "
        "archive",
    )


def restore(options: argparse.Namespace, config: Config) -> list[str]:
    """Restore into the data directory of ``config`` and return the lines of a report.

    Raise ``ConfigError`` for invalid flags. Errors from the restore itself propagate.
    """
    # Peers notice that a node's data was replaced when its incarnation number grows. The current time exceeds all earlier ones.
    incarnation = time.time_ns() // 1000
    restore_source = _restore_archive if "://" in options.source else _restore_backup
    report = restore_source(options, config, incarnation)
    if options.new_cluster:
        voters = [node.id for node in config.cluster.nodes] or [config.raft.node_id]
        report.append(f"voters of the new cluster: {', '.join(voters)}")
    return report


def _restore_backup(options: argparse.Namespace, config: Config, incarnation: int) -> list[str]:
    if options.until is not None:
        raise ConfigError(
            ["flag --until applies only to an archive (s3://… or file:///…); a backup holds a single point in time"]
        )
    if options.history is not None or options.allow_unencrypted:
        raise ConfigError(["flags --history and --allow-unencrypted apply only to an archive (s3://… or file:///…)"])
    from ayder.node.offline import restore as backups  # noqa: PLC0415  (slow, and only needed here)

    return backups.restore(
        options.source, config, new_cluster=options.new_cluster, incarnation=incarnation, skip_damaged=options.skip_damaged
    ).report


def _restore_archive(options: argparse.Namespace, config: Config, incarnation: int) -> list[str]:
    from ayder.node.offline import point_in_time  # noqa: PLC0415  (slow, and only needed here)

    try:
        until_ms = None if options.until is None else parse_time(options.until)
    except ValueError as error:
        raise ConfigError([f"flag --until {options.until!r}: expected a time such as 2026-01-31T12:00:00Z: {error}"]) from None
    progress = Progress(quiet=False)
    try:
        restored = point_in_time.restore_from_archive(
            options.source,
            config,
            until_ms=until_ms,
            new_cluster=options.new_cluster,
            incarnation=incarnation,
            on_progress=lambda size: progress.add(0, size),
            history=options.history,
            allow_unencrypted=options.allow_unencrypted,
            skip_damaged=options.skip_damaged,
        )
    finally:
        progress.clear()
    return restored.report
