"""Memory that a worker thread has freed does not stay resident."""

import platform
import subprocess
import sys

import pytest

from tests.support.waiting import HANG_S

PROGRAM = """
import contextlib, sys, trio
from ayder.runtime.platform import resident_bytes
from ayder.schemas.errors import Undecodable
from ayder.schemas.worker import in_worker

def work():
    blocks = [bytes([number % 256]) * (32 << 10) for number in range(2048)]
    kept.extend(blocks[255::256])  # blocks that are still in use keep the heap from shrinking by itself
    if sys.argv[1] == "raises":
        raise Undecodable("invalid")

kept, before = [], resident_bytes()
with contextlib.suppress(Undecodable):
    trio.run(in_worker, work)
print((resident_bytes() - before) >> 20)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the behaviour of glibc's allocator")
@pytest.mark.parametrize("outcome", ["returns", "raises"])
def test_64_mib_of_temporary_values_are_returned_to_the_system(outcome):
    assert int(subprocess.check_output([sys.executable, "-c", PROGRAM, outcome], timeout=HANG_S)) < 32
