"""A process with consumers of one group, for ``bench/sharing.py``. They start when it reads a line, and stop at SIGTERM."""

from __future__ import annotations

import argparse
import signal
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path

from ayder.client import Client
from bench import nats
from bench.workers.progress import Progress

PULL_BATCH = 10


def consume(client: Client, options: argparse.Namespace, progress: Progress, number: int) -> None:
    def handle(record) -> None:
        if options.handler_s:
            time.sleep(options.handler_s)
        progress.note_record(number, record.partition)

    def count_partitions(gained: set, lost: set) -> None:
        progress.owned[number] += len(gained) - len(lost)

    sharing = {"on_rebalance": count_partitions} if options.mode == "shared" else {"share": False}
    client.group(options.group).consume(options.topics, handle, signals=options.count == 1, **sharing)


def consume_in_threads(options: argparse.Namespace, progress: Progress) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    threads = []
    with ExitStack() as clients:
        for number in range(options.first, options.first + options.count):
            client = clients.enter_context(Client(f"http://127.0.0.1:{options.port}", token="dev"))
            threads.append(threading.Thread(target=consume, args=(client, options, progress, number)))
            threads[-1].start()
        signal.sigwait([signal.SIGTERM])
    for thread in threads:
        thread.join()


def pull_from_nats(options: argparse.Namespace, progress: Progress) -> None:
    with ExitStack() as stack:
        connection = nats.Connection(stack, options.port, f"{options.group}-inbox.{options.first}")
        connection.socket.settimeout(None)
        while True:
            connection.publish(f"$JS.API.CONSUMER.MSG.NEXT.{options.topics}.{options.group}", b"%d" % PULL_BATCH)
            for _ in range(PULL_BATCH):
                connection.message()
                time.sleep(options.handler_s)
                progress.handled[options.first] += 1
                connection.socket.sendall(f"PUB {connection.reply_to} 0\r\n\r\n".encode())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=("shared", "unshared", "nats"))
    parser.add_argument("port", type=int)
    parser.add_argument("topics")
    parser.add_argument("group")
    parser.add_argument("progress", type=Path)
    parser.add_argument("handler_s", type=float)
    parser.add_argument("first", type=int, help="the number of the first consumer")
    parser.add_argument("count", type=int)
    options = parser.parse_args()
    progress = Progress(options.progress)
    progress.is_ready[options.first] = 1
    sys.stdin.readline()

    if options.mode == "nats":
        pull_from_nats(options, progress)
    elif options.count > 1:
        consume_in_threads(options, progress)
    else:
        with Client(f"http://127.0.0.1:{options.port}", token="dev") as client:
            consume(client, options, progress, options.first)


if __name__ == "__main__":
    main()
