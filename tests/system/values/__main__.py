"""Runs cells of the value table, prints those that the table does not allow, and counts the outcomes.

python -m tests.system.values                                     # all of them
python -m tests.system.values 'avro_binary-*' --ways sql,export   # some formats and changes, through two ways
python -m tests.system.values json-unchanged --verbose            # also print the allowed warnings and errors
"""

import argparse
import sys
from collections import Counter
from fnmatch import fnmatch

from tests.system.values.runner import open_node, run
from tests.system.values.table import DIFFERENCES, HISTORIES, Outcome, difference_for
from tests.system.values.ways import WAYS


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="FORMAT-CHANGE", help="may contain wildcards")
    parser.add_argument("--ways", default=",".join(WAYS), help="separated by commas; default: %(default)s")
    parser.add_argument("--verbose", "-v", action="store_true", help="print every cell that is not equal")
    options = parser.parse_args()
    histories = [history for history in HISTORIES if any(fnmatch("-".join(history), pattern) for pattern in options.patterns)]
    ways = options.ways.split(",")
    if not histories or not set(ways) <= set(WAYS):
        parser.error("no cell matches")

    counts = Counter()
    failures = 0
    unused = set(DIFFERENCES)
    with open_node() as url:
        for format_name, change in histories:
            for result in run(url, format_name, change, ways):
                counts[result.outcome] += 1
                if result.outcome is Outcome.EQUAL:
                    continue
                difference = difference_for(result)
                unused.discard(difference)
                failures += difference is None
                if difference is None or options.verbose:
                    print(
                        result.cell, result.outcome.name, "allowed" if difference else "FAILED", repr(result.detail), flush=True
                    )

    if histories == HISTORIES and set(ways) == set(WAYS):
        for difference in unused:
            failures += 1
            print("FAILED: the manual lists a difference that no cell has:", difference)
    outcomes = ", ".join(f"{outcome.name.lower()} {counts[outcome]}" for outcome in Outcome)
    print(f"{counts.total()} cells: {outcomes}; {failures} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
