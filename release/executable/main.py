"""The entry point of the single executable. ``ayder/runtime/executable.py`` describes its processes."""

import runpy
import sys

from ayder.runtime import executable

# ayder starts its own child processes as ``sys.executable -P -m MODULE``.
is_own_child = sys.argv[1:3] == ["-P", "-m"]
executable.set_up(has_launcher=not is_own_child)

module = "ayder"
if is_own_child:
    module = sys.argv[3]
    del sys.argv[1:4]
runpy.run_module(module, run_name="__main__")
