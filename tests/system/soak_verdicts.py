"""``make soak-status``: list the jobs of the soak that have no clean verdict for this checkout, and fail if there are any.

``soak_verdicts.json``, which is committed, has the status of each job, with a digest of its command, the version, the ``CORE``
and the job's ``subject``. A status *holds* while that digest is unchanged. Comments, docstrings and formatting in Python files
are no part of it, nor are Markdown files and tests.
"""

from __future__ import annotations

import ast
import functools
import hashlib
import json
import subprocess
import sys
import threading
import time
from pathlib import Path

import attrs

import ayder
from tests.system.soak_jobs import CORE, SEARCHES, Search

ROOT = Path(__file__).parents[2]
PATH = Path(__file__).with_suffix(".json")


@attrs.define
class Status:
    """How far a job has come with the code that has this ``digest``."""

    digest: str
    seed: int = attrs.Factory(lambda: time.time_ns() // 1000 % 1_000_000)
    searched_s: float = 0.0
    """How much of a search's time has been used by rounds that ran to their end."""
    is_finished: bool = False
    has_failed: bool = False

    @property
    def verdict(self) -> str:
        if self.has_failed:
            return "FOUND"
        return "clean" if self.is_finished else "to do"


class Verdicts:
    """The file of statuses, for the code in the checkout ``root``. Both lanes of a run write it."""

    def __init__(self, path: Path, root: Path) -> None:
        self._path = path
        self._root = root
        self._writing = threading.Lock()
        # Each part is read once, so that all jobs of a run get the same digest for it.
        self._digest_of = functools.cache(self._read_digest)

    def status(self, job: Search) -> Status:
        """Return the job's status if it holds, or else a new one. After a failure, the new one has the seed that failed."""
        code = [self._digest_of(part) for part in (*CORE, *job.subject)]
        digest = _hash([ayder.__version__, job.words, job.share, job.frontends, code])
        stored = Status(**self._read().get(job.name, {"digest": ""}))
        if stored.digest == digest:
            return stored
        return Status(digest, stored.seed) if stored.has_failed else Status(digest)

    def save(self, job: Search, status: Status) -> None:
        with self._writing:
            statuses = self._read() | {job.name: attrs.asdict(status)}
            lines = [f"  {json.dumps(name)}: {json.dumps(fields)}" for name, fields in sorted(statuses.items())]
            new = self._path.with_suffix(".new")
            new.write_text("{\n" + ",\n".join(lines) + "\n}\n")
            new.replace(self._path)

    def _read(self) -> dict[str, dict]:
        return json.loads(self._path.read_text()) if self._path.exists() else {}

    def _read_digest(self, part: str) -> str:
        """Digest the files of a part whether or not they are committed, but none that a build writes."""
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", part]
        listed = subprocess.check_output(command, cwd=self._root, text=True).split("\0")
        # With the pathspec ":!*.md", git 2.39 would leave out every tracked file of a nested directory.
        names = sorted(name for name in listed if not name.endswith(".md") and (self._root / name).is_file())
        return _hash({name: _code(self._root / name) for name in names})


def _code(path: Path) -> str:
    if path.suffix != ".py":
        return path.read_bytes().hex()
    tree = ast.parse(path.read_bytes())
    for node in ast.walk(tree):
        if isinstance(getattr(node, "body", None), list):
            node.body = [one for one in node.body if not (isinstance(one, ast.Expr) and isinstance(one.value, ast.Constant))]
    return ast.dump(tree)


def _hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:12]


def main() -> int:
    verdicts = Verdicts(PATH, ROOT)
    missing = {job.name: verdict for job in SEARCHES if (verdict := verdicts.status(job).verdict) != "clean"}
    for name, verdict in missing.items():
        print(f"{name:42} {verdict}")
    print(f"{len(SEARCHES) - len(missing)} of {len(SEARCHES)} jobs have a clean verdict for this code", file=sys.stderr)
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main())
