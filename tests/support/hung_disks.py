"""A disk that stops responding, for nodes in the test process."""

from contextlib import contextmanager


@contextmanager
def hung_disk(node):
    """Hold back the log writer's next call until the block exits. No thread blocks, so virtual time keeps running."""
    thread, held = node.driver._writer._writer, []
    thread.begin = held.append
    try:
        yield
    finally:
        del thread.begin
        for call in held:
            thread.begin(call)
