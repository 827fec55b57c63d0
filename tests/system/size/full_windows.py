"""Fills idempotency windows directly, because 80 topics would take ten million requests.

While the patch is installed, the first key of a partition is preceded by enough others to fill its window. They depend only on
the log entry, so the members of a cluster agree. They are not in the log, so write a checkpoint before a node restarts.
"""

import random

from ayder.broker.state.key_window import CompactWindow
from ayder.model.commands import RECORD_KEY_BYTES

STARTUP_CODE = f"import {__name__}\n{__name__}.install()\n"


def install(patch=setattr):
    add, add_hashed = CompactWindow.add, CompactWindow.add_hashed

    def fill(window, log_index, now_ms):
        if not len(window):
            keys = random.Random(log_index).randbytes(window.entries * RECORD_KEY_BYTES)
            add_hashed(window, keys, 0, log_index, now_ms)

    def fill_and_add(window, key, first):
        fill(window, first.log_index, first.log_time_ms)
        add(window, key, first)

    def fill_and_add_hashed(window, keys, base_offset, log_index, now_ms):
        fill(window, log_index, now_ms)
        add_hashed(window, keys, base_offset, log_index, now_ms)

    patch(CompactWindow, "add", fill_and_add)
    patch(CompactWindow, "add_hashed", fill_and_add_hashed)
