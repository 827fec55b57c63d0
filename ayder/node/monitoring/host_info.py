"""Collects the host information that ``ayder doctor`` evaluates: limits, disk, clock, certificates and tokens.

These functions read only small files, except for ``sync_times``, which waits for the disk.
"""

from __future__ import annotations

import os
import resource
import tempfile
import time
from collections.abc import Iterable
from typing import Annotated, Final, Literal, NotRequired, TypedDict

from msgspec import Meta

from ayder.config.loading import DEV_TOKEN, token_hash
from ayder.config.settings import Config
from ayder.formats.hosts import is_loopback
from ayder.formats.x509 import common_validity
from ayder.runtime import cgroups, platform
from ayder.runtime.memory import MemoryMeter
from ayder.runtime.process import RESERVED_FILES
from ayder.storage.filesystem.inodes import free_inodes

_SYNC_SAMPLES: Final = 40
_SAMPLE_DATA: Final = bytes(4096)
_MAX_SYNC_TEST_S: Final = 5.0
"""Time limit, in seconds, for measuring syncs. A slow disk is evident from fewer samples."""
_PROCESS_BYTES: Final = 96 << 20
"""Approximate memory use of a node that holds no data."""
_FRONTEND_BYTES: Final = 64 << 20

_Count = Annotated[int, Meta(ge=0)]
_DevTokenUsers = Literal["nobody", "this machine", "everybody"]
_Transport = Literal["https", "loopback", "http"]


class ResourceLimit(TypedDict):
    limit: Annotated[int | None, "Null means unlimited"]
    wanted: Annotated[int, "Peak amount that the current settings may require"]


class MemoryUse(TypedDict):
    used_bytes: Annotated[_Count, "Memory in use, without mapped files"]
    limit_bytes: _Count
    high_bytes: NotRequired[Annotated[_Count, "The cgroup's `memory.high`, above which the kernel slows the node down"]]
    restart_bytes: Annotated[_Count, "Estimated memory that a restart needs"]
    uses: Annotated[dict[str, int], "Estimated bytes by use; `other` is the rest"]


class Cpu(TypedDict):
    count: Annotated[int, Meta(ge=1)]
    workers: Annotated[_Count, "The number of frontend processes"]
    busiest_share: Annotated[float, "The event loop's highest share of a CPU in the last hour"]
    throttled_share: Annotated[float, "The share of the last hour's scheduling periods in which a CPU quota stopped the node"]


class Disk(TypedDict):
    free_bytes: _Count
    free_inodes: _Count | None
    total_bytes: _Count
    reserve_bytes: _Count
    segment_bytes: _Count


Certificate = TypedDict(
    "Certificate",
    {
        "for": Literal["clients", "nodes"],
        "file": str,
        "ends_s": Annotated[int | None, "Expiry time in Unix seconds; null if the file is unreadable"],
        "error": NotRequired[str],
    },
)


class MachineInfo(TypedDict):
    """The part of the ``GET /admin/checkup`` response that describes the host and the settings."""

    clock_synchronised: Annotated[bool | None, "Whether the kernel reports a synchronised clock; null if unknown"]
    open_files: ResourceLimit
    memory_bytes: ResourceLimit
    address_space_bytes: ResourceLimit
    cpu: Cpu
    disk: Disk | None
    certificates: list[Certificate]
    dev_token: Annotated[_DevTokenUsers, "Who may use the token `dev`"]
    clients: Annotated[_Transport, "How clients reach the node"]


def machine_info(
    config: Config, busiest_share: float = 0.0, throttling: cgroups.Throttling = cgroups.NEVER_THROTTLED
) -> MachineInfo:
    """Describe the host. A running node has measured ``busiest_share``, and the ``throttling`` of up to an hour ago."""
    cpu = Cpu(
        count=platform.cpu_count(),
        workers=config.http.workers,
        busiest_share=busiest_share,
        throttled_share=cgroups.cpu_throttling().share_since(throttling),
    )
    files = _limit(resource.RLIMIT_NOFILE, hard=True)
    waiting_clients = 2 * config.http.max_stream_subscribers  # event streams and long polls have an allowance each
    return {
        "clock_synchronised": platform.clock_is_synchronised(),
        "open_files": {"limit": files, "wanted": config.http.max_connections + waiting_clients + RESERVED_FILES},
        "memory_bytes": {"limit": memory_limit(), "wanted": _wanted_memory(config)},
        "address_space_bytes": {"limit": _limit(resource.RLIMIT_AS), "wanted": config.kv.map_bytes * 5 // 4},
        "cpu": cpu,
        "disk": _disk(config),
        "certificates": list(_certificates(config)),
        "dev_token": _who_may_use_dev(config),
        "clients": _client_transport(config),
    }


def sync_times(directory: str) -> list[float]:
    """Time a series of small synced writes to a temporary file in ``directory``, and return each duration in seconds."""
    durations: list[float] = []
    with tempfile.TemporaryFile(dir=directory) as file:
        while len(durations) < _SYNC_SAMPLES and sum(durations) < _MAX_SYNC_TEST_S:
            began = time.perf_counter()
            os.write(file.fileno(), _SAMPLE_DATA)
            platform.fdatasync(file.fileno())
            durations.append(time.perf_counter() - began)
    return durations


def _limit(kind: int, *, hard: bool = False) -> int | None:
    """Return a resource limit of this process, or ``None`` if it is unlimited.

    Use ``hard`` for open files, because a node raises its soft limit to the hard one.
    """
    soft_limit, hard_limit = resource.getrlimit(kind)
    limit = hard_limit if hard else soft_limit
    return None if limit == resource.RLIM_INFINITY else limit


def memory_limit() -> int:
    available = platform.memory_bytes()
    return min(available, _limit(resource.RLIMIT_DATA) or available)


def memory_meter(limit: int) -> MemoryMeter:
    """Return a meter that counts memory in the same way as ``limit``, the result of ``memory_limit``, does."""
    if limit == _limit(resource.RLIMIT_DATA):
        return MemoryMeter(limit, platform.data_segment_bytes, is_per_process=True)
    return MemoryMeter(limit)


def _wanted_memory(config: Config) -> int:
    """Return the memory, in bytes, that a node would use if all its configured buffers and caches were full."""
    http = config.http
    storage = config.storage
    kv = config.kv
    caches = storage.tail_cache_bytes + storage.read_cache_bytes + kv.history_memory_bytes
    waiting = config.raft.max_queued_bytes + http.max_bodies_in_flight_bytes + http.max_answers_in_flight_bytes
    processes = _PROCESS_BYTES + http.workers * _FRONTEND_BYTES
    return processes + caches + waiting + kv.max_overlay_bytes + config.topics.rocket_memory_bytes


def _disk(config: Config) -> Disk | None:
    """Return the size and free space of the data directory's file system, or ``None`` if they cannot be read."""
    try:
        stats = os.statvfs(config.storage.data_dir)
    except OSError:
        return None
    return Disk(
        free_bytes=stats.f_bavail * stats.f_frsize,
        free_inodes=free_inodes(config.storage.data_dir),
        total_bytes=stats.f_blocks * stats.f_frsize,
        reserve_bytes=config.storage.reserve_bytes,
        segment_bytes=config.storage.segment_bytes,
    )


def _certificates(config: Config) -> Iterable[Certificate]:
    """Yield each configured certificate file with its expiry time, or with the error that prevented reading it."""
    paths: dict[Literal["clients", "nodes"], str] = {
        "clients": config.http.tls_certificate,
        "nodes": config.cluster.tls_certificate,
    }
    for used_for, path in paths.items():
        if path:
            try:
                with open(path, encoding="ascii", errors="replace") as file:
                    yield {"for": used_for, "file": path, "ends_s": common_validity(file.read(1 << 20)).ends_s}
            except (OSError, ValueError) as error:
                yield {"for": used_for, "file": path, "ends_s": None, "error": str(error)}


def _client_transport(config: Config) -> _Transport:
    listeners = config.listeners
    if not all(uses_tls or is_loopback(host) for host, uses_tls in listeners):
        return "http"
    return "https" if any(uses_tls for _, uses_tls in listeners) else "loopback"


def _who_may_use_dev(config: Config) -> _DevTokenUsers:
    """Return which clients can use the documented development token: ``nobody``, ``this machine`` or ``everybody``."""
    if all(token.sha256 != token_hash(DEV_TOKEN) for token in config.auth.tokens):
        return "nobody"
    is_local = config.dev_is_local or all(is_loopback(host) for host, _ in config.listeners)
    return "this machine" if is_local else "everybody"
