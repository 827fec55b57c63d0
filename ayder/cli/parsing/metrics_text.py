"""Parses the subset of the Prometheus text format that ayder emits."""

from __future__ import annotations

import re
from typing import Final

_SAMPLE: Final = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)
_LABEL: Final = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


def samples(text: str) -> dict[tuple[str, str], float]:
    """Return a mapping from (metric name, unparsed labels) to the sample's value."""
    return {(name, labels): float(value) for name, labels, value in _SAMPLE.findall(text)}


def labels_of(labels: str) -> dict[str, str]:
    return {
        name: re.sub(r"\\(.)", lambda match: "\n" if match[1] == "n" else match[1], value)
        for name, value in _LABEL.findall(labels)
    }
