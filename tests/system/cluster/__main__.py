"""Run cluster chaos tests repeatedly: ``python -m tests.system.cluster --minutes M --cell NAME``.

Without ``--cell``, all cells run in turn. Each run lasts a minute and prints one line. The first anomaly exits with status 1
and leaves the history, data and logs in place.
"""

import itertools
import os
import sys
from pathlib import Path

import attrs

from tests.system.chaos.disks import missing
from tests.system.cluster.cells import CELLS
from tests.system.cluster.chaos import run_cell
from tests.system.seed_loop import argument_parser, run_seconds, run_seeds

SWITCHING = Path(__file__).parents[2] / "support" / "switching"


def main() -> int:
    parser = argument_parser("tests.system.cluster")
    parser.add_argument("--cell", action="append", choices=sorted(CELLS), help="may be given several times")
    parser.add_argument("--nodes", type=int, choices=(3, 5, 7), help="override the cell's number of nodes")
    parser.add_argument("--clients", type=int, help="override the cell's number of clients")
    parser.add_argument("--switch-threads", action="store_true", help="force frequent thread switches (tests/support/switching)")
    options = parser.parse_args()
    if options.switch_threads:
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(SWITCHING), os.environ.get("PYTHONPATH"))))
    changes = {field: value for field, value in (("size", options.nodes), ("clients", options.clients)) if value}
    names = itertools.cycle(options.cell or [name for name, cell in CELLS.items() if not (cell.volatile and missing())])

    def run(directory, seed, deadline):
        name = next(names)
        print(f"{name}, ", end="")
        return run_cell(directory, attrs.evolve(CELLS[name], **changes), seed=seed, seconds=run_seconds(deadline))

    return run_seeds(options, run, lambda runs: f"{sum(one.acknowledged_records for one in runs)} acknowledged records")


if __name__ == "__main__":
    sys.exit(main())
