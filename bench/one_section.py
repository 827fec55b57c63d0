"""Measures one section, and rewrites only that: ``python -m bench.one_section NAME``. It needs no earlier run."""

from __future__ import annotations

import argparse
import signal
from pathlib import Path

from bench import page
from bench.node import REPOSITORY, fresh_directory
from bench.sections import SECTIONS, Scale


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.one_section", description=__doc__)
    parser.add_argument("name", choices=SECTIONS)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the nodes and consumers must be stopped
    with fresh_directory(options.data_root.resolve()) as directory:
        text = SECTIONS[options.name](Scale(directory, is_trial=False)).text
    for path in page.SECTION_PAGES:
        page.fill(REPOSITORY / path, {options.name: text})
    print(text)


if __name__ == "__main__":
    main()
