"""End a benchmark with a plain message if something that it needs is not installed."""

import importlib.util
import shutil
import sys
from collections.abc import Sequence


def require(*programs: str, packages: Sequence[str] = ()) -> None:
    """Exit with status 1, naming every missing program and Python package."""
    missing = [f"the program {name}" for name in programs if shutil.which(name) is None]
    missing += [f"the Python package {name}" for name in packages if importlib.util.find_spec(name) is None]
    if missing:
        sys.exit(f"This benchmark needs {', '.join(missing)}. See bench/README.md.")
