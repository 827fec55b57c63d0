"""Log the warning that a node may attach to a successful write."""

from __future__ import annotations

import logging
from functools import lru_cache
from typing import Any

from ayder.client.plans import Reply
from ayder.client.retry_policy import json_of

logger = logging.getLogger("ayder.client")


def json_with_warning(reply: Reply) -> Any:
    """Return the JSON object in a response, and log its ``warning`` field if it has one."""
    fields = json_of(reply)
    if "warning" in fields:
        _log_once(fields["warning"])
    return fields


@lru_cache(256)
def _log_once(warning: str) -> None:
    """Log a warning unless it was logged recently, because a producer would get the same one for every record."""
    logger.warning("%s", warning)
