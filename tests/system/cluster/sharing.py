"""Python and JavaScript processes that share the group ``ledger``, while a thread writes to the topic ``events``.

Each handler first appends its process id and its record's position to one file, the *ledger*. For every fifth record, it then
adds one to its partition's counter, in a transaction that commits the record. That transaction has no condition, and a random
idempotency key, so only the node's check of the member keeps the counter exact. The other records depend on the commits of
``consume``.

A member that finds its *pause file* stops itself with SIGSTOP, after it has read a counter and before it writes it.
"""

import collections
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from ayder.client import Client, Message, NotFound
from tests.support.waiting import HANG_S, wait_for
from tests.system.javascript.programs import installed

KINDS = ("blocking", "async", "javascript")
PARTITIONS = 6
BAD_VALUES = ("poison", "hang")
"""No handler ever finishes these (``test_failing_records.py``)."""
_COUNTED_EVERY = 5
_WRITE_INTERVAL_S = 0.15
_POLL_S = 0.2
_HERE = Path(__file__).parent


class Entry(NamedTuple):
    pid: int
    partition: int
    offset: int


class Member:
    """Runs ``PROGRAM.py`` or ``PROGRAM.mjs`` with three arguments: its kind, the ledger, and its pause file."""

    def __init__(self, program, kind, urls, ledger, directory):
        self.kind = kind
        self._pause_file = directory / "pause"
        self._log = directory / "log"
        if kind.startswith("javascript"):
            command = [installed("node"), _HERE / f"{program}.mjs", kind, ledger, self._pause_file]
        else:
            command = [sys.executable, _HERE / f"{program}.py", kind, ledger, self._pause_file]
        environment = os.environ | {"AYDER_URL": ",".join(urls), "AYDER_TOKEN": "dev"}
        directory.mkdir()
        with self._log.open("w") as log:
            # In pytest's process group, a paused member would bring SIGHUP on all of it if pytest's parent ended.
            self.process = subprocess.Popen(command, env=environment, stderr=log, process_group=0)

    def __str__(self):
        return f"--- {self.kind} member {self.process.pid}, status {self.process.poll()}\n{self.messages}"

    @property
    def messages(self):
        return self._log.read_text()

    def wait_for_message(self, text):
        wait_for(lambda: text in self.messages, lambda: f"no message with {text!r}:\n{self}")

    def pause_before_a_transaction(self):
        self._pause_file.touch()
        wait_for(lambda: not self._pause_file.exists(), lambda: f"no counted record:\n{self}")
        _, status = os.waitpid(self.process.pid, os.WUNTRACED)
        assert os.WIFSTOPPED(status), self

    def resume(self):
        self.process.send_signal(signal.SIGCONT)

    def stop(self):
        self.process.terminate()
        assert self.process.wait(HANG_S) == 0, self

    def kill(self):
        self.process.kill()
        self.process.wait()


class SharedGroup:
    """As a context manager, it creates the topic and writes to it. At the end it kills the members that are still running."""

    def __init__(self, cluster, directory, program="sharing_member"):
        self.values = []
        """The value at each offset, which is the same in all partitions."""
        self._program = program
        self._next_values = collections.deque()
        self._urls = [cluster.advertised_url(name) for name in cluster.names]
        self._directory = directory
        self._ledger = directory / "ledger"
        self._client = Client(self._urls, token="dev", timeout=HANG_S)
        self._members = []
        self._stop_writing = threading.Event()
        self._exits = contextlib.ExitStack()

    def __enter__(self):
        self._exits.enter_context(self._client)
        self._ledger.touch()
        self._client.topic("events").create(PARTITIONS)
        for partition in range(PARTITIONS):
            self._client.kv("counts").put(str(partition), "0")
        self._writer = self._exits.enter_context(ThreadPoolExecutor(1)).submit(self._write)
        self._exits.callback(self._stop_writing.set)
        return self

    def __exit__(self, kind, error, trace):
        if error is not None:
            error.add_note("\n".join(map(str, self._members)))
        for member in self._members:
            member.kill()
        self._exits.close()

    def _write(self):
        for offset in itertools.count():
            value = "count" if offset % _COUNTED_EVERY == 0 else "note"
            if self._next_values:
                value = self._next_values.popleft()
            self.values.append(value)
            self._client.topic("events").send_batch([Message(value, partition=number) for number in range(PARTITIONS)])
            if self._stop_writing.wait(_WRITE_INTERVAL_S):
                return

    def write_next(self, *values):
        self._next_values.extend(values)
        wait_for(lambda: not self._next_values, "the writer has stopped")

    def start(self, kind):
        member = Member(self._program, kind, self._urls, self._ledger, self._directory / f"member-{len(self._members)}")
        self._members.append(member)
        return member

    def end(self):
        """Return the topic's next offset, which is the same in all partitions."""
        return self._client.api("GET", "/broker/topics/events").json()["partitions"][0]["high_watermark"]

    def entries(self, name="ledger"):
        path = self._directory / name
        *lines, _unfinished = path.read_text().split("\n") if path.exists() else [""]
        return [Entry(*map(int, line.split())) for line in lines]

    def repeats(self):
        """Return the entries for records that had been handled before, and assert that no good record was skipped."""
        next_offsets = [0] * PARTITIONS
        repeated = []
        for entry in self.entries():
            expected = next_offsets[entry.partition]
            while expected < entry.offset and self.values[expected] in BAD_VALUES:
                expected += 1
            assert entry.offset <= expected, f"{entry} skips offset {expected}"
            if entry.offset < expected:
                repeated.append(entry)
            else:
                next_offsets[entry.partition] = expected + 1
        return repeated

    @contextlib.contextmanager
    def repeating_nothing(self):
        before = len(self.repeats())
        yield
        assert self.repeats()[before:] == []

    def wait_until_shared_by(self, *members):
        """Wait until exactly these members divide the partitions evenly, and each partition's owner has handled a new record."""
        least, larger = divmod(PARTITIONS, len(members))
        expected = [least] * (len(members) - larger) + [least + 1] * larger
        self.wait_for(lambda: self._shares() == expected, lambda: f"the shares are {self._shares()}", members)
        end = self.end()

        def have_all_worked():
            new = [entry for entry in self.entries() if entry.offset >= end]
            has_every_partition = len({entry.partition for entry in new}) == PARTITIONS
            return has_every_partition and {entry.pid for entry in new} >= {member.process.pid for member in members}

        self.wait_for(have_all_worked, f"a member or partition has not reached offset {end}", members)

    def _shares(self):
        try:
            members = self._client.group("ledger").info()["members"]
        except NotFound:
            return []
        return sorted(len(member["partitions"].get("events", ())) for member in members)

    def dead_letters(self):
        """Return the partition and offset of each dead letter's original."""
        headers = [letter.headers for letter in self._client.topic("dead").read()]
        return sorted((int(each["ayder-dead-partition"]), int(each["ayder-dead-offset"])) for each in headers)

    def wait_for(self, condition, complaint, members):
        """Like ``waiting.wait_for``, but fail at once if the writer or one of the members ends."""

        def checked():
            assert not self._writer.done(), self._writer.exception()
            assert all(member.process.poll() is None for member in members), "a member has ended"
            return condition()

        wait_for(checked, complaint, interval=_POLL_S)

    def finish(self, *members):
        """Let these members handle the last records and stop. Assert that none is lost, and that the counters are exact."""
        self._stop_writing.set()
        self._writer.result()
        good = [value for value in self.values if value not in BAD_VALUES]
        expected = PARTITIONS * len(good)
        wait_for(lambda: len(self.entries()) - len(self.repeats()) == expected, "records are missing", interval=_POLL_S)
        if len(good) < len(self.values):  # a stop would not wait for a retry
            wait_for(lambda: self._client.group("ledger").info()["lag"] == 0, "records are uncommitted", interval=_POLL_S)
        for member in members:
            member.stop()

        group = self._client.group("ledger").info()
        assert (group["lag"], group["members"]) == (0, [])
        counts = [int(self._client.kv("counts").get(str(partition)).text) for partition in range(PARTITIONS)]
        assert counts == [len(good) - good.count("note")] * PARTITIONS
