"""Checks a node's release, which its responses name in the header ``Ayder-Release``.

A client works with the nodes of its own release, of the previous one and of the next.
No caller checks whether a node has understood a parameter, because this one check covers them all.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from ayder import __version__

_MINOR: Final = re.compile(r"0\.(\d{1,4})\.")
_OWN_MINOR: Final = int(__version__.split(".")[1])
_LAST_WITHOUT_HEADER: Final = "0.14.0 or earlier"

logger = logging.getLogger("ayder.client")


def release_of(headers: Mapping[str, str]) -> str:
    """Return the release of the node that sent a response, or "" if a proxy has removed the node's headers."""
    return headers.get("ayder-release", _LAST_WITHOUT_HEADER if "ayder-node" in headers else "")


@lru_cache(64)
def release_problem(node: str, release: str) -> str | None:
    """Return why the responses of a node cannot be used, or ``None``.

    A node that is too new only causes a warning, once, because it rejects any request that it no longer understands.
    """
    match = _MINOR.match(release)
    distance = int(match[1]) - _OWN_MINOR if match else 0
    if distance < -1:
        return f"{node} runs release {release}, which is too old for this client of {__version__}; upgrade the nodes"
    if distance > 1:
        logger.warning("%s runs release %s, which does not support this client of %s; upgrade it", node, release, __version__)
    return None
