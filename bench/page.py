"""Formats measured figures, and writes them into the marked regions of the manual and the README."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

PAGE, README, CHART = Path("docs/reference/benchmarks.md"), Path("README.md"), Path("docs/reference/latency.svg")
TUNING = Path("docs/operations/performance-tuning.md")
"""The page that has the sizing table."""
DETAILS = Path("bench/README.md")
SECTION_PAGES = (PAGE, TUNING, DETAILS)
REGION = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def figure(value: float, digits: int = 3) -> str:
    """Round a positive number to ``digits`` significant digits."""
    places = digits - 1 - math.floor(math.log10(float(f"{value:.{digits}g}")))
    return f"{round(value, places):,.{max(places, 0)}f}"


def duration(seconds: float) -> str:
    return f"{figure(seconds, 2)} s" if seconds else "0 s"


def ms(value: float) -> str:
    return f"{figure(value, 2)} ms"


def us(value: float) -> str:
    return f"{figure(value, 2)} µs"


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = ["| " + " | ".join(map(str, row)) + " |" for row in (head, *rows)]
    return "\n".join([lines[0], "|" + "---|" * len(head), *lines[1:]])


def fill(path: Path, texts: Mapping[str, str]) -> None:
    """Replace the regions of a file that ``texts`` names."""

    def replaced(match: re.Match[str]) -> str:
        return f"{match[1]}\n{texts[match[2]]}\n\n{match[3]}" if match[2] in texts else match[0]

    path.write_text(REGION.sub(replaced, path.read_text()))
