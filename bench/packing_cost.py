"""The CPU time that packing takes for a record of the production case.

``python -m bench.packing_cost DIRECTORY NODE_ID`` packs a log and prints the seconds. As a program, it runs with any release.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from pathlib import Path

from ayder.model.records import partition_uid
from ayder.storage.aof import AofLogStore
from ayder.storage.interface import Packing

TOPIC_IDS = range(1, 100)
PARTITIONS = range(4)


def seconds_to_pack(log: Path, node_id: str, source: Path) -> float:
    """Pack a copy of a log with the source tree ``source``."""
    copy = shutil.copytree(log, log.with_name("packed"))
    try:
        return float(subprocess.check_output([sys.executable, "-m", "bench.packing_cost", copy, node_id], cwd=source))
    finally:
        shutil.rmtree(copy)


def main() -> None:
    store = AofLogStore.open(Path(sys.argv[1]), node_id=sys.argv[2], monotonic_ns=time.monotonic_ns)
    store.set_packing(Packing(is_on=True))
    log_starts = {partition_uid(topic_id, number): 0 for topic_id in TOPIC_IDS for number in PARTITIONS}
    sealed = [info for info in store.segments() if info.sealed]
    assert store.segments()[-1].first_index >= store.last_index - 1, "the open segment has records"
    assert not any(info.packed for info in sealed), "the node has packed a segment already"

    before = time.process_time()
    for info in sealed:
        store.pack_segment(info.segment_id, log_starts)
    print(time.process_time() - before)
    assert any(info.packed for info in store.segments()), "nothing was packed"
    store.close()


if __name__ == "__main__":
    main()
