"""Reads the parameters of an application's function, whose annotations may name what is not defined yet, or never will be."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """From Python 3.14 on, annotations are evaluated when they are read, so ``inspect.signature`` could raise ``NameError``."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format  # noqa: PLC0415

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)
