"""The number of malloc arenas, as reported by glibc, in a process with many threads."""

from __future__ import annotations

import ctypes
import subprocess
import sys

import pytest

from tests.support.waiting import HANG_S

PROGRAM = """
import ctypes, threading
from ayder.runtime.process import share_heaps

share_heaps()
together = threading.Barrier(8)

def work():
    held = bytearray(50_000)
    together.wait()

threads = [threading.Thread(target=work) for _ in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
library = ctypes.CDLL(None)
library.malloc_info(0, ctypes.c_void_p.in_dll(library, "stdout"))
library.fflush(None)
"""


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "malloc_info"), reason="only glibc has a heap for each thread")
def test_threads_share_a_heap() -> None:
    output = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=HANG_S, check=True).stdout
    assert 1 <= output.count("<heap nr=") <= 2, output
