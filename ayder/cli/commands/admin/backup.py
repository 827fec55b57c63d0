"""``ayder backup``: download a backup from a running node. The file appears only once it is complete."""

from __future__ import annotations

import argparse
import os
import sys
from typing import IO, Final

from ayder.cli.exit_codes import REFUSED, UNAVAILABLE, CommandExit, UsageError
from ayder.cli.output.progress import Progress, bytes_text
from ayder.cli.remote.cluster import CONTACT_TIMEOUT_S, find_contact
from ayder.cli.remote.direct import NoResponse, iter_chunks
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call, path_of
from ayder.cli.runner import Options
from ayder.runtime import platform

_READ_TIMEOUT_S: Final = 600.0
"""Read timeout, in seconds. It is long because the node takes and verifies a snapshot before it sends the first byte."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "file", metavar="FILE", help="file to write, or - for standard output; see also `ayder verify` and `ayder restore`"
    )


def run(options: Options) -> None:
    node = Node(options)
    call = Call("GET", path_of("admin", "backup"))
    if options.curl:
        node.print_call(call)
        return
    progress = Progress(quiet=options.quiet)
    try:
        if options.file == "-":
            _copy(node, call, sys.stdout.buffer, progress)
            return
        _write(node, call, options.file, progress)
    finally:
        progress.clear()
    progress.end(f"{bytes_text(progress.size)} in {options.file}")


def _write(node: Node, call: Call, path: str, progress: Progress) -> None:
    temporary = f"{path}.{os.getpid()}.part"
    try:
        # Owner-only, because the backup contains every record.
        with open(os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "wb") as file:
            _copy(node, call, file, progress)
            file.flush()
            platform.fsync(file.fileno())
        os.replace(temporary, path)
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from None
    finally:
        if os.path.exists(temporary):
            os.unlink(temporary)


def _copy(node: Node, call: Call, file: IO[bytes], progress: Progress) -> None:
    """Download a backup into ``file``, trying the next node only if no data has arrived yet."""
    failures = []
    urls = list(node.target.urls)
    if len(urls) > 1:  # a node that was removed, or is being repaired, would give a backup that lacks records
        preferred = find_contact(node.target, CONTACT_TIMEOUT_S).url
        urls.sort(key=lambda url: url != preferred)
    for url in urls:
        try:
            for piece in iter_chunks(url, call.target, node.target.token, timeout_s=_READ_TIMEOUT_S):
                file.write(piece)
                progress.add(0, len(piece))
            return
        except NoResponse as error:
            if 400 <= error.status < 500:
                raise CommandExit(REFUSED, str(error)) from None
            if progress.size:
                reason = f"the download was interrupted: {error}. If the node found damaged data, `ayder doctor` names it"
                raise CommandExit(UNAVAILABLE, f"the backup is incomplete because {reason}") from None
            failures.append(str(error))
    raise CommandExit(UNAVAILABLE, "; ".join(failures))
