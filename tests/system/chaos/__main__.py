"""Run the single-node SIGKILL test repeatedly: ``python -m tests.system.chaos --minutes M``.

Runs alternate between ``ayder serve`` and Hypercorn, and every third run also cuts the power. Each run prints one line. The
first anomaly exits with status 1 and leaves the history, data and server logs in place.
"""

import sys

from tests.support.server import by_hypercorn, by_serve
from tests.system.chaos.disks import missing
from tests.system.chaos.sigkill import run_sigkill_loop
from tests.system.seed_loop import argument_parser, run_seconds, run_seeds


def main() -> int:
    parser = argument_parser("tests.system.chaos")
    parser.add_argument("--clients", type=int, default=12)
    options = parser.parse_args()

    def run(directory, seed, deadline):
        launch, power = (by_serve, by_hypercorn)[seed % 2], seed % 3 == 0 and not missing()
        print(f"{launch.name}, ", end="")
        return run_sigkill_loop(directory, launch, seed=seed, seconds=run_seconds(deadline), clients=options.clients, power=power)

    return run_seeds(options, run, lambda runs: f"{sum(one.acknowledged_records for one in runs)} acknowledged records")


if __name__ == "__main__":
    sys.exit(main())
