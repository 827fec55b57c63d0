"""Build the compiled wheel and run the faster tests against it: ``python -m tests.system.compiled [TESTS…]``.

mypyc silently miscompiles a few kinds of expression (ADR 0039), so only test results can show that the wheel is correct.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTS = tuple(f"tests/{name}" for name in ("model", "formats", "runtime", "storage", "kv", "raft", "broker", "node", "http"))


def build(folder: Path) -> Path:
    """Build the sdist and the compiled wheel, and return a directory in which the wheel is unpacked over the sdist."""
    make = (sys.executable, "-m", "hatchling", "build", "-d", str(folder))
    subprocess.run([*make, "-t", "sdist"], cwd=ROOT, check=True)
    subprocess.run([*make, "-t", "wheel"], cwd=ROOT, env={**os.environ, "HATCH_BUILD_HOOK_ENABLE_CUSTOM": "1"}, check=True)
    (sources,), (wheel,) = folder.glob("*.tar.gz"), folder.glob("*.whl")
    subprocess.run(["tar", "-xf", sources], cwd=folder, check=True)
    tree = folder / sources.name.removesuffix(".tar.gz")
    subprocess.run([sys.executable, "-m", "zipfile", "-e", wheel, tree], check=True)
    return tree


def main() -> int:
    """Return pytest's exit code."""
    with tempfile.TemporaryDirectory(prefix="ayder-compiled-") as folder:
        tree = build(Path(folder))
        # Use the default number of examples for property tests. With the multiplier of make soak, this run takes too long.
        environment = {**os.environ, "PYTHONPATH": str(tree), "DRAWN_TIMES": "0"}
        release = subprocess.check_output([sys.executable, "-m", "ayder", "--version"], cwd=tree, env=environment, text=True)
        assert "compiled" in release, release
        what = sys.argv[1:] or TESTS
        command = [sys.executable, "-m", "pytest", "-q", "--no-header", "-p", "no:cacheprovider", "-m", "not slow and not soak"]
        return subprocess.run([*command, *what], cwd=tree, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
