"""Runs cases against the ``ayder`` package in the current directory: ``python -m tests.system.differential.runner FAMILY FILE``.

The pickled cases come from standard input, and their steps are written to FILE.
"""

import importlib
import pickle
import sys
from pathlib import Path

import ayder


def main(name, output):
    assert Path(ayder.__file__).parents[1] == Path.cwd(), "another release was imported"
    family = importlib.import_module(f"tests.system.differential.{name}")
    cases = pickle.load(sys.stdin.buffer)
    Path(output).write_bytes(pickle.dumps(list(family.run(cases))))


if __name__ == "__main__":
    main(*sys.argv[1:])
