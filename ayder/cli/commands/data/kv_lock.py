"""``ayder kv lock``: run a program while holding a lock, which is a KV key that expires unless it is renewed.

If the lock is lost, the program receives SIGTERM. A program that ignores the signal can outlive the lock, so
``AYDER_LOCK_VERSION`` provides a fencing token that increases with each holder.
"""

from __future__ import annotations

import argparse
import signal

from ayder.cli.exit_codes import DONE, REFUSED, UNKNOWN, CommandExit, UsageError
from ayder.cli.parsing.keys import key_path, split_key
from ayder.cli.parsing.values import duration_ms
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call
from ayder.cli.runner import Options, value_of
from ayder.cli.subprocesses import handle_signals, start, wait
from ayder.client import Blocks, Conflict
from ayder.client.locks import Lock, LockLost

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``ayder kv lock``."""
    parser.add_argument("key", metavar="NAMESPACE/KEY")
    time = value_of(duration_ms)
    parser.add_argument(
        "--ttl", metavar="TIME", type=time, default=30_000, help="the lock expires this long after its holder dies (default: 30s)"
    )
    parser.add_argument(
        "--wait", metavar="TIME", type=time, help="maximum time to wait for the lock; 0 fails immediately (default: no limit)"
    )


def run(options: Options) -> int:
    """Run the program under the lock and return its exit code. Exit with 1 if the lock cannot be acquired."""
    if not options.program:
        raise UsageError("no program given; put it after --, as in: ayder kv lock app/import -- ./import.sh")
    if options.ttl < 1000:
        raise UsageError("--ttl must be at least 1s, because the lock is renewed three times per TTL")
    path, node = key_path(options.key), Node(options)
    if options.curl:
        node.print_call(Call("PUT", path, {"cas": 0, "ttl_ms": options.ttl}, b""))
        return DONE
    namespace, name = split_key(options.key)
    wait_s = None if options.wait is None else options.wait / 1000
    try:
        with node.client.kv(namespace).lock(name, ttl=options.ttl / 1000, wait=wait_s) as lock:
            return _run_program(options.program, lock)
    except LockLost as lost:
        raise CommandExit(UNKNOWN, f"{lost.message}; {options.program[0]} was sent SIGTERM") from None
    except Conflict:
        raise CommandExit(REFUSED, f"{options.key} is held by another client") from None


def _run_program(program: list[str], lock: Lock[Blocks]) -> int:
    process = start(program, AYDER_LOCK_VERSION=str(lock.token))
    with handle_signals(lambda _: process.terminate(), signal.SIGTERM):  # Release the lock only after the program has exited.
        return wait(process, lambda: not lock.lost)
