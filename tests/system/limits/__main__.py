"""The long limits test, which probes every boundary of every case and then random combinations until time is up.

python -m tests.system.limits --minutes 10 --seed 7
python -m tests.system.limits --minutes 0 --only csv    # boundaries of the cases with "csv" in their name
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from pathlib import Path

from tests.system.limits.generator import CASES, random_probe
from tests.system.limits.runner import NodeFailed, three_nodes


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.limits")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--only", default="", help="run only the cases with this text in their name")
    parser.add_argument("--skip-edges", action="store_true", help="send only random combinations")
    options = parser.parse_args()
    cases = [case for case in CASES if options.only in case.name]
    deadline = time.monotonic() + options.minutes * 60
    print(f"seed {options.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="ayder-limits-") as directory, three_nodes(Path(directory), options.seed) as runner:
        try:
            for case in [] if options.skip_edges else cases:
                runner.run_edges(case, thorough=True)
            while time.monotonic() < deadline:
                runner.run(random_probe(runner.api.chance.choice(cases), runner.api.chance))
                runner.api.clean_up()
            if len(hashes := runner.state_hashes()) != 1:
                runner.findings.append(f"the state hashes differ: {hashes}")
            runner.check_nodes("at the end")
            peak = f", peak memory {runner.peak_memory() >> 20} MiB"
        except NodeFailed as failure:
            runner.findings.append(str(failure))
            peak = ""
        finally:
            print(*runner.findings, sep="\n")
    print(f"seed {options.seed}: {runner.statuses.total()} probes, {len(runner.findings)} findings{peak}")
    return 1 if runner.findings else 0


if __name__ == "__main__":
    sys.exit(main())
