"""The TLS context with which a node verifies other HTTP servers."""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from functools import lru_cache


def client_context(*ca_files: str | None) -> ssl.SSLContext:
    """Return a context that trusts the system's CAs and the certificates in these files. It is rebuilt when a file changes."""
    versions = []
    for file in filter(None, ca_files):
        with suppress(OSError):  # the file may be in the middle of being replaced
            status = os.stat(file)
            versions.append((file, status.st_ino, status.st_size, status.st_mtime_ns))
    return _load(tuple(versions))


@lru_cache(maxsize=16)
def _load(versions: tuple[tuple[str, int, int, int], ...]) -> ssl.SSLContext:
    """Build the context for these (path, inode, size, mtime) tuples. Cached, because loading the system's CAs takes 40 ms."""
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # accept a trusted certificate that is not a root CA
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the default from Python 3.13 on; many private CAs fail it
    for file, *_ in versions:
        with suppress(OSError):
            context.load_verify_locations(file)
    return context
