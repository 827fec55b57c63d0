"""Distinguishes local requests from those that came through a reverse proxy or from another site's web page.

A proxy that rewrites ``Host`` to a loopback name and adds no header of its own cannot be detected.

References: RFC 9110 sections 7.2 and 7.6.3; RFC 7239; the Fetch standard, section 3.2 (``Origin``).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from ayder.formats.hosts import is_loopback

_PROXY_FIELDS: Final = (b"forwarded", b"x-real-ip", b"via")
_CACHED_HOSTS: Final = 64
_PROXY_PREFIX: Final = b"x-forwarded-"
_HOST: Final = re.compile(r"(\[[^\]]*\]|[^:]*)(?::[0-9]*)?")
_FOLLOWER_VIA: Final = re.compile(rb"1\.1 [A-Za-z0-9._-]+ \(ayder\)")
"""Matches a ``Via`` header with only a follower's entry. A remote client cannot forge it, as its proxy appends another entry."""


def via_entry(node_id: str) -> bytes:
    return b"1.1 %b (ayder)" % node_id.encode()


@lru_cache(_CACHED_HOSTS)
def _names_this_machine(host: str) -> bool:
    name = _HOST.fullmatch(host)
    return name is not None and is_loopback(name[1].lower().removesuffix("."))


def non_local_reason(headers: Mapping[bytes, bytes], origins: frozenset[bytes]) -> str:
    """Return a clause that explains why a request is not local, or ``""`` if it appears to be local.

    ``origins`` holds the web origins that are also allowed; ``*`` allows those on this machine.
    """
    host = headers.get(b"host", b"").decode("latin-1")
    if not _names_this_machine(host):
        return f"this request is for host {host!r}" if host else "this request has no Host header"
    for field, value in headers.items():
        is_proxy_header = field in _PROXY_FIELDS or field.startswith(_PROXY_PREFIX)
        if is_proxy_header and not (field == b"via" and _FOLLOWER_VIA.fullmatch(value)):
            return f"this request came through a proxy (it has the header {field.decode('latin-1')!r})"
    origin = headers.get(b"origin")
    if origin is None or origin in origins:
        return ""
    shown = origin.decode("latin-1")
    origin_host = shown.lower().partition("://")[2]
    if origin_host == host.lower() or (b"*" in origins and _names_this_machine(origin_host)):
        return ""
    return f"this request comes from a page at {shown!r}, which is not listed by name in http.cors_origins"
