"""Runs cases against the ``ayder`` package in the current directory: ``python -m tests.system.differential.runner FAMILY FILE``.

The pickled cases come from standard input, and their steps are written to FILE.
"""

import importlib
import os
import pickle
import subprocess
import sys
from pathlib import Path

import ayder
from tests.support.releases import ROOT


def run_in(source, family, cases, output):
    """Run cases in a process that imports the ``ayder`` in the directory ``source``, and return their steps."""
    command = [sys.executable, "-m", "tests.system.differential.runner", family, output]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0"}
    done = subprocess.run(command, input=pickle.dumps(cases), cwd=source, env=environment, capture_output=True, check=False)
    assert done.returncode == 0, f"{source}: {done.stderr.decode()[-3000:]}"
    return pickle.loads(output.read_bytes())


def main(name, output):
    assert Path(ayder.__file__).parents[1] == Path.cwd(), "another release was imported"
    family = importlib.import_module(f"tests.system.differential.{name}")
    cases = pickle.load(sys.stdin.buffer)
    Path(output).write_bytes(pickle.dumps(list(family.run(cases))))


if __name__ == "__main__":
    main(*sys.argv[1:])
