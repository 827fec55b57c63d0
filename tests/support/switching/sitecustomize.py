"""Force frequent thread switches in every interpreter that has this directory on ``PYTHONPATH``.

CPython 3.11 may collect garbage wherever C code allocates, even inside ``list(a_dict.items())``, and a destructor or callback
that runs there may switch threads. That is normally rare. This module makes it happen almost every time, which exposes code
that wrongly assumes that an operation is atomic.
"""

import gc
import threading
import time

_OBJECTS = 30
"""Number of allocations that triggers a collection (the default is 700)."""
_TURN_S = 0.0001

_event_loop = threading.main_thread().ident


def _give_others_a_turn(phase: str, _info: dict[str, int]) -> None:
    if phase == "start" and threading.get_ident() != _event_loop:
        time.sleep(_TURN_S)


gc.callbacks.append(_give_others_a_turn)
gc.set_threshold(_OBJECTS)
