"""Finds the large values that only the garbage collector would free. A node may freeze such cycles."""

import gc
import types
from contextlib import contextmanager

LARGE_BYTES = 100_000


def _is_large_value(one):
    if not isinstance(one, bytes | bytearray | str):
        return False
    return ("x" if isinstance(one, str) else b"x") * LARGE_BYTES in one


@contextmanager
def no_large_garbage():
    """Fail if the block leaves a reference cycle that holds a large string of ``x``, which tells it from background work."""
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        # A request is not tracked by the collector, so its body is not among the referents.
        held = [getattr(one, "body", b"") if type(one).__name__ == "Request" else one for one in gc.get_referents(*gc.garbage)]
        sizes = [len(one) for one in held if _is_large_value(one)]
        functions = {one.f_code.co_qualname for one in gc.garbage if isinstance(one, types.FrameType)}
        assert not sizes, f"reference cycles hold {len(sizes)} large values, and the frames of {sorted(functions)}"
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
