"""Front processes and their node are killed at random while clients write and read: nothing acknowledged is lost."""

from __future__ import annotations

import os
import random
import signal
import time
from functools import partial
from pathlib import Path

import pytest
import trio

from tests.support.server import Server
from tests.system.chaos.eager_fronts import LENT, by_fronts
from tests.system.chaos.seeded import SEED, prove
from tests.system.chaos.sigkill import Findings, run_sigkill_loop

ROUNDS = 3


def fronts() -> dict[int, int]:
    """All front processes on this machine by number, each with its parent."""
    found = {}
    for path in Path("/proc").glob("[0-9]*"):
        try:
            if b"ayder.http.fronts.front" in (path / "cmdline").read_bytes():
                found[int(path.name)] = int((path / "stat").read_text().rpartition(")")[2].split()[1])
        except OSError:
            continue  # it has ended
    return found


class _Killer:
    """Kills fronts of a server."""

    def __init__(self) -> None:
        self._random = random.Random(SEED)
        self.killed = 0
        self.seen: set[int] = set()

    async def run(self, server: Server) -> None:
        while True:
            await trio.sleep(self._random.uniform(0.5, 1.5))
            own = [front for front, parent in fronts().items() if parent == server.pid]
            self.seen.update(own)
            if own:
                os.kill(self._random.choice(own), signal.SIGKILL)
                self.killed += 1


def _check_worth(killer: _Killer, findings: Findings) -> None:
    assert findings.acknowledged_records >= 1000 and findings.unknown >= 1, findings
    assert killer.killed >= ROUNDS, "fronts were killed, too"
    assert findings.statuses.get(504), "fronts answered for a node that was killed"


@pytest.mark.chaos
@pytest.mark.slow
def test_nothing_acknowledged_is_lost_when_fronts_and_their_node_are_killed(tmp_path: Path) -> None:
    killer = _Killer()
    run = partial(run_sigkill_loop, launch=by_fronts, rounds=ROUNDS, more_trouble=killer.run)
    prove(tmp_path, lambda place, seed: run(place, seed=seed), partial(_check_worth, killer))
    lent = sum(path.read_text(errors="replace").count(LENT) for path in tmp_path.glob("*/life-*.err"))
    assert lent > 10, "or nothing was tested"
    deadline = time.monotonic() + 30
    while killer.seen & fronts().keys():
        assert time.monotonic() < deadline, "fronts end with their node"
        time.sleep(0.05)
