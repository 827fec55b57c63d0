"""Declares every setting of a node: name, default, limits and help.

Owns: the sections and their limits. Must not know: where a value comes from (``loading.py``); files, sockets.

Invariants: an instance of a section is within all limits; each setting has a help text; names end in their unit; of a token only
the SHA-256 is kept. ``docs/configuration.md`` is generated from these declarations.
"""

import ipaddress
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any
from urllib.parse import urlsplit

import attrs

from ayder.config.archive_settings import ArchiveConfig
from ayder.config.auth_settings import SCOPE, AuthConfig, TokenConfig
from ayder.config.declaration import (
    KIB,
    MIB,
    count,
    milliseconds,
    node_name,
    not_empty,
    origins,
    server_url,
    setting,
    size,
)  # fmt: skip
from ayder.config.topics_settings import TopicsConfig

__all__ = [
    "SCOPE",
    "SECTIONS",
    "ArchiveConfig",
    "AuthConfig",
    "ClusterConfig",
    "Config",
    "HttpConfig",
    "KvConfig",
    "LoggingConfig",
    "MemberConfig",
    "RaftConfig",
    "StorageConfig",
    "TokenConfig",
    "TopicsConfig",
    "is_loopback",
    "settings",
]


@attrs.frozen(kw_only=True)
class HttpConfig:
    """The HTTP server: where it listens and what one client, or all of them, may cost."""

    host: str = setting("127.0.0.1", "address to listen on", check=not_empty)
    port: int = setting(1109, "port to listen on; 0 takes any free one", at_least=0, at_most=65535)
    tls_certificate: str = setting("", "PEM file with the certificate chain; empty: plain HTTP")
    tls_key: str = setting("", "PEM file with the private key of the certificate")
    cors_origins: tuple[str, ...] = setting((), "origins a browser may call from; `*` is any; empty: CORS is off", check=origins)
    max_request_line_bytes: int = size(4 * KIB, "longest request line; beyond it 414", at_least=256, at_most=MIB)
    max_head_bytes: int = size(16 * KIB, "longest request head; beyond it 431", at_least=KIB, at_most=MIB)
    max_headers: int = count(64, "most headers in a request; beyond it 431", at_most=10_000)
    head_timeout_ms: int = milliseconds(5_000, "time a client has to send a whole head, from its first byte; then 408")
    body_grace_ms: int = milliseconds(5_000, "time after which the rate of an incoming body is judged", at_least=0)
    body_min_bytes_per_second: int = count(1024, "slowest body after the grace time; slower is 408", at_least=0, at_most=1 << 40)
    body_timeout_ms: int = milliseconds(60_000, "time a client has to send a whole body; then 408")
    idle_timeout_ms: int = milliseconds(30_000, "time a kept-alive connection may be silent between requests")
    write_stall_timeout_ms: int = milliseconds(10_000, "time a client may take no byte of an answer before it is cut off")
    workers: int = count(
        0,
        "front processes that read requests while the node is busy, and write answers and event streams;"
        " worth it on four processors or more",
        at_least=0,
        at_most=64,
    )
    max_connections: int = count(1_000, "open connections, all clients together")
    max_connections_per_address: int = count(100, "open connections from one address that is not loopback; a /64 of IPv6 is one")
    max_connections_loopback: int = count(1_000, "open connections from this machine")
    max_pipelined_requests: int = count(16, "requests of one connection that may wait for an answer", at_most=10_000)
    max_produce_body_bytes: int = size(
        8 * MIB, "maximum body size of produce, produce-ndjson, transaction and queue requests; beyond it 413", at_most=256 * MIB
    )
    max_control_body_bytes: int = size(64 * KIB, "largest body of any other call; beyond it 413", at_least=KIB, at_most=64 * MIB)
    max_bodies_in_flight_bytes: int = size(
        64 * MIB, "memory for all request bodies and the data expanded from them; beyond it 503", at_least=MIB
    )
    max_answers_in_flight_bytes: int = size(
        256 * MIB, "answers that wait for slow clients, all together; beyond it large ones are 503", at_least=MIB
    )
    drain_timeout_ms: int = milliseconds(5_000, "time requests have to finish when the node is told to stop", at_least=0)
    max_long_poll_ms: int = milliseconds(60_000, "longest `wait_ms` of a consume call", at_least=0)
    default_produce_timeout_ms: int = milliseconds(5_000, "wait for durability when a call has no `timeout_ms`; then 504")
    max_stream_subscribers: int = count(2_000, "open event streams, tails of records and watches of keys together; beyond it 503")
    console: bool = setting(True, "serve the web console at `/console/`; without it that path does not exist")
    retry_after_s: int = setting(1, "`Retry-After` of a 503 answer", unit="s", at_least=0, at_most=86_400)

    def __attrs_post_init__(self) -> None:
        if bool(self.tls_certificate) != bool(self.tls_key):
            raise ValueError("tls_certificate and tls_key go together: set both or neither")
        if self.max_request_line_bytes > self.max_head_bytes:
            raise ValueError("max_request_line_bytes must not exceed max_head_bytes")
        if self.max_bodies_in_flight_bytes < max(self.max_produce_body_bytes, self.max_control_body_bytes):
            raise ValueError("max_bodies_in_flight_bytes must hold at least one body of the largest size allowed")


@attrs.frozen(kw_only=True)
class StorageConfig:
    """The log on disk."""

    log: str = setting("aof", "log store, by its name among the `ayder.log_stores` entry points", check=not_empty)
    data_dir: str = setting("./data", "directory that holds everything the node keeps", check=not_empty)
    segment_bytes: int = size(
        64 * MIB, "a segment is sealed when it has grown to this size, or to an eighth of the free disk space", at_least=64 * KIB
    )
    segment_blocks: int = count(32_768, "a segment is sealed when it holds this many blocks", at_most=1 << 24)
    preallocate_bytes: int = size(
        8 * MIB, "how far the open segment is allocated ahead; 0: not at all, which suits btrfs and ZFS", at_least=0
    )
    tail_cache_bytes: int = size(
        16 * MIB, "newest blocks kept in memory for readers near the end, with their JSON where several read them", at_least=0
    )
    read_cache_bytes: int = size(
        16 * MIB, "older blocks kept in memory after a cold read, with their JSON where several read them", at_least=0
    )
    watermark_interval_ms: int = milliseconds(100, "how often the synced watermark is written down", at_most=60_000)
    follower_lag_bytes: int = size(
        256 * MIB, "in a cluster, newest log kept for followers that are behind, unless a snapshot is smaller; it replaces more"
    )
    reserve_bytes: int = size(
        MIB, "disk space set aside for the work that frees more when the disk is full; at most half of the free space", at_least=0
    )
    scrub_interval_hours: float = setting(
        24.0,
        "files that no longer change are read again this often, for damage; 0: never",
        unit="h",
        at_least=0.0,
        at_most=8760.0,
    )
    scrub_bytes_per_second: int = count(8 * MIB, "most bytes read for that in a second", at_least=64 * KIB, at_most=1 << 40)
    gc_live_ratio: float = setting(
        0.5, "a sealed segment is rewritten when less than this share of it is live", unit="ratio", at_least=0.0, at_most=1.0
    )
    pause_expiry: bool = setting(False, "stop log time, so that nothing ages or expires while restored data is inspected")


@attrs.frozen(kw_only=True)
class RaftConfig:
    """The consensus module and its driver."""

    node_id: str = setting("node-1", "name of this node, unique in its cluster", check=node_name)
    tick_ms: int = milliseconds(50, "length of one tick of the consensus clock", at_most=1_000)
    heartbeat_interval_ms: int = milliseconds(100, "how often a leader sends heartbeats", at_least=10, at_most=60_000)
    election_timeout_ms: int = milliseconds(1_000, "silence after which a follower asks for votes; >= 5 heartbeats", at_least=50)
    max_block_bytes: int = size(
        4 * MIB, "a block closes at this size; one larger command is a block alone", at_least=64 * KIB, at_most=1 << 30
    )
    max_queued_bytes: int = size(32 * MIB, "proposals waiting for the disk; beyond it 503", at_least=MIB)

    def __attrs_post_init__(self) -> None:
        if self.election_timeout_ms < 5 * self.heartbeat_interval_ms:
            raise ValueError(
                f"election_timeout_ms ({self.election_timeout_ms}) must be at least 5 times "
                f"heartbeat_interval_ms ({self.heartbeat_interval_ms})"
            )
        if self.tick_ms > self.heartbeat_interval_ms:
            raise ValueError("tick_ms must not exceed heartbeat_interval_ms")


CLUSTER_SIZES = (1, 3, 5, 7)


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach a listener on ``host``. Of names, this is assumed of ``localhost`` only."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def _host(value: str) -> str | None:
    try:
        ipaddress.ip_address(value)
    except ValueError:
        return None if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}", value) else f"not a host: {value!r}"
    if "%" in value:  # a zone may hold any character, and it would go into URLs
        return f"not a host: {value!r}"
    return "not an address of one machine" if value in ("0.0.0.0", "::") else None  # noqa: S104  (refused, not bound)


def bracketed(host: str) -> str:
    """The host as it is written in a URL: an IPv6 address in brackets."""
    return f"[{host}]" if ":" in host else host


@attrs.frozen(kw_only=True)
class MemberConfig:
    """One node of a cluster: where the other nodes and the clients reach it."""

    id: str = setting(attrs.NOTHING, "its `raft.node_id`; its certificate bears this name", check=node_name)
    host: str = setting(attrs.NOTHING, "name or address the other nodes call", check=_host)
    raft_port: int = setting(attrs.NOTHING, "port the other nodes call; clients are on the next", at_least=1, at_most=65534)
    http_url: str = setting("", "where clients reach it; empty: `http://host:(raft_port+1)`", check=server_url)
    priority: int = setting(10, "kept for configurations of the predecessor; it changes nothing", at_least=0, at_most=1_000)

    @property
    def client_url(self) -> str:
        """Where clients reach it, without a slash at the end."""
        return self.http_url or f"http://{bracketed(self.host)}:{self.raft_port + 1}"

    @property
    def client_address(self) -> tuple[str, int]:
        """Host and port of ``client_url``."""
        url = urlsplit(self.client_url)
        return url.hostname or "", url.port or (443 if url.scheme == "https" else 80)


def _joins(value: str) -> str | None:
    fits = re.fullmatch(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9][A-Za-z0-9._-]{0,252}):([0-9]{1,5})", value)
    return None if not value or (fits and 0 < int(fits[2]) < 65536) else f"not host:port: {value!r}"


def _size(nodes: tuple[MemberConfig, ...]) -> str | None:
    if nodes and len(nodes) not in CLUSTER_SIZES:
        return (
            f"a cluster has 1, 3, 5 or 7 nodes, not {len(nodes)}: an even number survives no more failures than one node less, "
            "and more than 7 make every write slower"
        )
    return None


def _members(nodes: tuple[MemberConfig, ...]) -> str | None:
    if twice := _twice(node.id for node in nodes):
        return f"two nodes have one id: {twice}"
    addresses = [(node.host.lower(), node.raft_port) for node in nodes] + [node.client_address for node in nodes]
    if twice := _twice(f"{bracketed(host)}:{port}" for host, port in addresses):
        return f"one address is used twice (clients are served on raft_port + 1 unless http_url says otherwise): {twice}"
    return None


def _twice(values: Iterable[str]) -> str:
    return ", ".join(value for value, count in Counter(values).items() if count > 1)


@attrs.frozen(kw_only=True)
class ClusterConfig:
    """The nodes that keep one log together. Every node is given the same ``nodes``, and its own ``raft.node_id``.

    The first election needs all of them up; ``/ready`` names those that are missing. From then on a majority is enough, and
    the log says which nodes vote. A node whose disk lost bytes or was replaced gets them from the others, for which a majority
    without it must be up. A node that is added later begins with an empty directory, ``join``, and all present members in
    ``nodes``; then call ``POST /ha/membership/add``.
    """

    name: str = setting("ayder", "name of the cluster; nodes of another one are refused", check=node_name)
    nodes: tuple[MemberConfig, ...] = setting((), "tables, one a node; empty: this node is alone", check=_members)
    join: str = setting(
        "", "for a node that is not in `nodes`: `host:port` where the members will call it once it was added", check=_joins
    )
    tls_ca: str = setting("", "PEM file with the authority that signed the certificates of all nodes")
    tls_certificate: str = setting("", "PEM file with the certificate (its name is the node id) shown to the other nodes")
    tls_key: str = setting("", "PEM file with its private key")
    write_mode: str = setting(
        "sync-majority",
        "a write is answered when it is on the disk of: the leader alone, a majority, every voter",
        one_of=("async", "sync-majority", "sync-all"),
    )
    redirect_status: int = setting(307, "status by which a follower sends a client to the leader", one_of=(307, 308))
    forward: bool = setting(False, "a follower calls the leader for its client instead of redirecting it")
    max_frame_bytes: int = size(
        16 * MIB,
        "maximum size of a log entry that this node creates as leader, plus 64 KiB; nodes may differ, and all accept any entry. "
        "It must exceed `raft.max_block_bytes` and the largest body or value by 1 MiB",
        at_least=MIB,
        at_most=512 * MIB,
    )

    def __attrs_post_init__(self) -> None:
        files = (self.tls_ca, self.tls_certificate, self.tls_key)
        if any(files) and not all(files):
            raise ValueError("tls_ca, tls_certificate and tls_key go together: set all or none")
        if not self.join and (objection := _size(self.nodes)):
            raise ValueError(f"nodes: {objection}")
        if self.join and not self.nodes:
            raise ValueError("join: nodes must name the members that the cluster has now")
        hosts = [node.host for node in self.nodes] + ([self.join.rpartition(":")[0]] if self.join else [])
        exposed = [host for host in hosts if not is_loopback(host)]
        if exposed and not all(files):
            raise ValueError(
                f"without tls_ca, tls_certificate and tls_key every node must be on loopback; {', '.join(exposed)} "
                f"{'is' if len(exposed) == 1 else 'are'} not"
            )

    def member(self, node_id: str) -> MemberConfig | None:
        """The entry of ``node_id``, if there is one."""
        return next((node for node in self.nodes if node.id == node_id), None)


@attrs.frozen(kw_only=True)
class KvConfig:
    """The key-value store: its size on disk, what one value may be, how many changes are kept for watchers."""

    map_bytes: int = size(
        4 * 1024 * MIB, "size the store may grow to; at 90 % puts are refused with 507", at_least=16 * MIB, at_most=1 << 44
    )
    max_value_bytes: int = size(MIB, "largest value; beyond it 413", at_most=64 * MIB)
    max_overlay_bytes: int = size(
        64 * MIB, "changes in memory that are not in the store yet; beyond it 503", at_least=MIB, at_most=1 << 34
    )
    flush_interval_ms: int = milliseconds(1_000, "changes are written to the store this often", at_most=60_000)
    history_revisions: int = count(100_000, "changes kept on disk for watchers", at_most=1 << 32)
    history_bytes: int = size(256 * MIB, "bytes of those changes; a quarter of `kv.map_bytes` at most", at_least=MIB)
    history_memory_bytes: int = size(16 * MIB, "newest changes kept in memory", at_least=0)
    export_bytes: int = size(
        64 * MIB, "log that only the store still needs: beyond this, and its own size, an export lets it go", at_least=MIB
    )


@attrs.frozen(kw_only=True)
class LoggingConfig:
    """Log lines on standard error."""

    level: str = setting("info", "least serious line that is written", one_of=("debug", "info", "warning", "error", "critical"))
    format: str = setting("text", "one line of text, or one JSON object, for each event", one_of=("text", "json"))


@attrs.frozen(kw_only=True)
class StartedWith:
    """What a process was started with, from which its settings can be read again (``launch.py``)."""

    flags: Mapping[str, str]
    file: str | None
    """``None``: there is none."""
    bind_known: bool


@attrs.frozen(kw_only=True)
class Config:
    """All settings, where each came from (``origins``: path → source) and what the operator should hear at start.

    ``dev_is_local``: the only token is ``dev``, for requests made on this machine.
    """

    http: HttpConfig = attrs.Factory(HttpConfig)
    storage: StorageConfig = attrs.Factory(StorageConfig)
    raft: RaftConfig = attrs.Factory(RaftConfig)
    cluster: ClusterConfig = attrs.Factory(ClusterConfig)
    topics: TopicsConfig = attrs.Factory(TopicsConfig)
    kv: KvConfig = attrs.Factory(KvConfig)
    auth: AuthConfig = attrs.Factory(AuthConfig)
    archive: ArchiveConfig = attrs.Factory(ArchiveConfig)
    logging: LoggingConfig = attrs.Factory(LoggingConfig)
    origins: Mapping[str, str] = attrs.field(factory=dict, eq=False, repr=False)
    warnings: tuple[str, ...] = attrs.field(default=(), eq=False, repr=False)
    dev_is_local: bool = attrs.field(default=False, eq=False, repr=False)
    started_with: StartedWith | None = attrs.field(default=None, eq=False, repr=False)
    """``None``: these settings are not those of a process."""

    def __attrs_post_init__(self) -> None:
        if self.raft.max_queued_bytes < self.http.max_produce_body_bytes:
            raise ValueError("raft.max_queued_bytes must hold one body of http.max_produce_body_bytes")
        if self.kv.max_value_bytes > self.raft.max_queued_bytes // 2:
            raise ValueError("raft.max_queued_bytes must hold two values of kv.max_value_bytes")
        if self.cluster.nodes:
            self._check_member()

    def _check_member(self) -> None:
        own = self.cluster.member(self.raft.node_id)
        if self.cluster.join:
            if own is not None:
                raise ValueError(f"cluster.join: {self.raft.node_id!r} is among cluster.nodes, so it does not join")
        elif own is None:
            # Running alone would acknowledge writes that the operator believes replicated.
            names = ", ".join(node.id for node in self.cluster.nodes)
            raise ValueError(f"raft.node_id: {self.raft.node_id!r} is not among cluster.nodes ({names}); see cluster.join")
        if self.http.tls_certificate and own is not None and not own.client_url.startswith("https:"):
            url = own.client_url.replace("http:", "https:", 1)
            raise ValueError(
                f"cluster.nodes: http_url of {own.id} must begin with https://, because http.tls_certificate is set: "
                f'give each node its own, as http_url = "{url}"'
            )
        longest = max(self.raft.max_block_bytes, self.http.max_produce_body_bytes, self.kv.max_value_bytes)
        if self.cluster.max_frame_bytes < longest + MIB:
            raise ValueError(
                "cluster.max_frame_bytes must exceed raft.max_block_bytes, http.max_produce_body_bytes and kv.max_value_bytes "
                "by 1 MiB"
            )


SECTIONS: dict[str, type[Any]] = {
    "http": HttpConfig,
    "storage": StorageConfig,
    "raft": RaftConfig,
    "cluster": ClusterConfig,
    "topics": TopicsConfig,
    "kv": KvConfig,
    "auth": AuthConfig,
    "archive": ArchiveConfig,
    "logging": LoggingConfig,
}


def settings() -> Iterator[tuple[str, "attrs.Attribute[Any]"]]:
    """Every setting as (section name, attribute), in the order of declaration."""
    for name, section in SECTIONS.items():
        for attribute in attrs.fields(section):
            yield name, attribute
