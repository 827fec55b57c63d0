"""A disk that stops responding or is full, for nodes in the test process."""

import itertools
from contextlib import contextmanager


@contextmanager
def hung_disk(node, after_calls=0):
    """Hold back a call of the log writer until the block exits. No thread blocks, so virtual time keeps running."""
    thread, held = node.driver._writer._writer, []
    begin, numbers = thread.begin, itertools.count()
    thread.begin = lambda call: begin(call) if next(numbers) < after_calls else held.append(call)
    try:
        yield
    finally:
        del thread.begin
        for call in held:
            thread.begin(call)


@contextmanager
def full_disk(node):
    """Fail every append to a log in memory until the block exits."""
    disk = node.broker.store._disk
    disk.full = True
    try:
        yield
    finally:
        disk.full = False


@contextmanager
def disk_on_reserve(node):
    """Make every append count as one that fitted only into the reserved space, until the block exits."""
    calls = node.driver._write_calls
    append = calls.append

    def append_into_reserve(*args, **kwargs):
        placements = append(*args, **kwargs)
        calls.using_reserve = True
        return placements

    calls.append = append_into_reserve
    node.driver.space_recovered = lambda: None
    try:
        yield
    finally:
        del calls.append, node.driver.space_recovered
        node.driver.space_recovered()
