"""``Queue.run`` against the previous release's client: ``python -m tests.bench.run_workers [--commit COMMIT]``.

Both clients work through the same backlog on one node, with an empty handler, in turns whose order alternates. The result is the
median of the ratios within each round. It needs an idle machine, and a data directory that is not on a RAM disk.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path
from statistics import median

from ayder.client import Client
from tests.bench.node import PREVIOUS_RELEASE, REPOSITORY, Node, checkout, fresh_directory, interpreter_line

WORKER = """
import sys, time, uuid
from ayder.client import Client

offsets = []
queue = Client(sys.argv[1], token="dev").queue("jobs", uuid.uuid4().hex)
started = time.perf_counter()
queue.run(lambda job: offsets.append(job.record.offset), concurrency=int(sys.argv[2]), follow=False)
print(len(offsets) / (time.perf_counter() - started))
assert sorted(offsets) == list(range(int(sys.argv[3])))
"""


def jobs_per_second(source: Path, url: str, concurrency: int, jobs: int) -> float:
    """Run a worker that imports the client from the directory ``source``."""
    return float(subprocess.check_output([sys.executable, "-c", WORKER, url, str(concurrency), str(jobs)], cwd=source))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commit", default=PREVIOUS_RELEASE)
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    root = options.data_root.resolve()
    print(interpreter_line(), flush=True)

    with checkout(root, options.commit) as earlier, fresh_directory(root) as directory, Node(directory) as node:
        with Client(node.url, token="dev") as client:
            client.topic("jobs").send_batch([b"x" * 64] * options.jobs, partition=0)
        for concurrency in (1, 8):
            rates: dict[Path, list[float]] = {earlier: [], REPOSITORY: []}
            for number in range(options.rounds):
                for source in list(rates)[:: 1 if number % 2 else -1]:
                    rates[source].append(jobs_per_second(source, node.url, concurrency, options.jobs))

            ratios = [now / before for before, now in zip(*rates.values(), strict=True)]
            before, now = map(median, rates.values())
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"concurrency {concurrency}: {now:,.0f} jobs/s against {before:,.0f}: {median(ratios):.2f} x ({spread})")


if __name__ == "__main__":
    main()
