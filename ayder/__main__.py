"""Entry point for ``python -m ayder``. It imports as little as possible, so that ``ayder --help`` is fast."""

import sys

from ayder.cli.main import main

__all__ = ["main"]

if __name__ == "__main__":
    sys.exit(main())
