"""``make soak-status``: list the jobs of the soak that have no clean verdict for this checkout, and fail if there are any.

``make soak`` writes each job's last verdict to ``soak_verdicts.json``, which is committed. A verdict has a digest of the job's
command and of the code that it ``covers``, and *holds* while they are unchanged. A change to the tests alone ends no verdict.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.system.soak_jobs import OTHER_PARTS, SEARCHES, Search

ROOT = Path(__file__).parents[2]
PATH = Path(__file__).with_suffix(".json")


class Source(NamedTuple):
    """The code that a run tests."""

    commit: str
    """It ends in ``-dirty`` if there are uncommitted changes."""
    digests: dict[str, str]
    """A digest of each package or top-level module of ``ayder``, of each of ``OTHER_PARTS``, and of ``tests``."""

    @classmethod
    def read(cls, root: Path) -> Source:
        commit = _git(root, "describe", "--always", "--dirty", "--exclude=*").strip()
        parts = [path for path in (root / "ayder").iterdir() if _files(path)]
        parts += [root / name for name in (*OTHER_PARTS, "tests")]
        return cls(commit or "no commit", {path.stem: source_digest(path) for path in parts})

    def changes_since(self, digests: dict[str, str]) -> set[str]:
        return {name for name, _ in self.digests.items() ^ digests.items()}


def _git(directory: Path, *words: str) -> str:
    return subprocess.run(["git", *words], cwd=directory, capture_output=True, text=True, check=False).stdout


def _files(part: Path) -> list[Path]:
    """Return the files of a module or directory, whether or not they are committed, but none that a build or the soak writes."""
    listed = _git(part.parent, "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", part.name)
    paths = {part.parent / name for name in listed.split("\0") if name} or {part, *part.rglob("*")}
    sources = [path for path in paths if {"__pycache__", ".ruff_cache"}.isdisjoint(path.parts) and path.suffix != ".so"]
    return sorted(path for path in sources if path.is_file() and path.name != PATH.name)


def source_digest(part: Path) -> str:
    digest = hashlib.sha256()
    for path in _files(part):
        digest.update(path.relative_to(part).as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()[:12]


def job_digest(job: Search, digests: Mapping[str, str]) -> str:
    """Return a digest of what a job runs, and of the code that it covers. ``digests`` are those of a ``Source``."""
    covered = {name: digests.get(name) for name in sorted(job.covers)}
    described = json.dumps([job.words, job.share, job.frontends, covered])
    return hashlib.sha256(described.encode()).hexdigest()[:12]


class Verdict(NamedTuple):
    is_clean: bool
    digest: str
    commit: str
    seed: int


class Verdicts:
    """The file of verdicts. Both lanes of a run write it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._writing = threading.Lock()

    def _read(self) -> dict[str, Verdict]:
        stored = json.loads(self._path.read_text()) if self._path.exists() else {}
        return {name: Verdict(**fields) for name, fields in stored.items()}

    def record(self, job: Search, verdict: Verdict) -> None:
        with self._writing:
            verdicts = self._read() | {job.name: verdict}
            lines = [f"  {json.dumps(name)}: {json.dumps(one._asdict())}" for name, one in sorted(verdicts.items())]
            new = self._path.with_suffix(".new")
            new.write_text("{\n" + ",\n".join(lines) + "\n}\n")
            new.replace(self._path)

    def current(self, job: Search, source: Source) -> Verdict | None:
        """Return a job's verdict if it holds for ``source``."""
        verdict = self._read().get(job.name)
        return verdict if verdict is not None and verdict.digest == job_digest(job, source.digests) else None

    def missing(self, jobs: Sequence[Search], source: Source) -> list[str]:
        """Return a line for each job that has no clean verdict for ``source``."""
        lines = []
        verdicts = self._read()
        for job in jobs:
            verdict = verdicts.get(job.name)
            if verdict is None:
                lines.append(f"{job.name:42} has no verdict")
            elif not verdict.is_clean:
                lines.append(f"{job.name:42} failed at {verdict.commit}, with the seed {verdict.seed}")
            elif self.current(job, source) is None:
                lines.append(f"{job.name:42} covers code that has changed since {verdict.commit}")
        return lines


def main() -> int:
    missing = Verdicts(PATH).missing(SEARCHES, Source.read(ROOT))
    for line in missing:
        print(line)
    print(f"{len(SEARCHES) - len(missing)} of {len(SEARCHES)} jobs have a clean verdict for this code", file=sys.stderr)
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main())
