"""Runs by seed: another one each time, judged, and made again when it turned out to prove nothing.

Owns: the seed of a test's run, its directory, how often a run may prove nothing. Must not know: what runs, what would be wrong.

How a seed's traffic meets its faults depends on the machine, so now and then no client is hit by any fault. Such a run is not
believed and not called a defect of the program either: it is made again. An anomaly fails the first run that shows one. For a
program that is broken on purpose it is the other way round: the first run that notices is enough.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

__all__ = ["SEED", "TRIES", "find_out", "prove"]

TRIES = 3
SEED = int(os.environ.get("CHAOS_SEED", "1"))
"""The seed of the chaos tests: fixed in ``make test``, and different in each round of ``make soak``."""


class _Judged(Protocol):
    @property
    def anomalies(self) -> Sequence[object]: ...


_Findings = TypeVar("_Findings", bound=_Judged)


def prove(directory: Path, run: Callable[[Path, int], _Findings], check_worth: Callable[[_Findings], None]) -> _Findings:
    """What the first run found that ``check_worth`` accepts. Raises ``AssertionError`` on an anomaly, or when none was worth it.

    Each run keeps its history in a directory of its own: what a failure is studied with.
    """
    for attempt in range(TRIES):
        seed = SEED + attempt
        place = directory / f"{seed}"
        place.mkdir(parents=True)
        findings = run(place, seed)
        print(f"seed {seed}: {findings}")
        assert not findings.anomalies, findings.anomalies
        try:
            check_worth(findings)
        except AssertionError as vacuous:
            if attempt == TRIES - 1:
                raise
            print(f"seed {seed} proved nothing: {vacuous}")
        else:
            return findings
    raise AssertionError("unreachable: the last try returns or raises")


def find_out(directory: Path, run: Callable[[Path, int], bool]) -> None:
    """Whether a run notices the mistake that was made on purpose. Raises ``AssertionError`` when none of them does."""
    for seed in range(1, TRIES + 1):
        place = directory / f"{seed}"
        place.mkdir(parents=True)
        if run(place, seed):
            return
    raise AssertionError(f"not noticed in {TRIES} runs")
