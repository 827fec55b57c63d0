"""Translates the C implementation's environment variables (``PORT``, ``RF_*``, ``BP_*``, ``RL_*``) into settings.

The C implementation is ayder's predecessor, whose deployments set these variables. Rate limits are parsed as leniently as it
did: text after a number is ignored, and a limit that is not a number takes its default. Every variable that is set is applied,
rejected or named in a warning. An empty variable counts as unset.
"""

import hashlib
import re
from collections.abc import Mapping

import attrs

MAX_TOKENS = 128
MAX_TOKEN_BYTES = 127

RATE_DEFAULTS = (("RL_DEFAULT_RPS", 50), ("RL_DEFAULT_BURST", 100), ("RL_DEFAULT_DAILY", 100_000))
"""Variables and defaults for a token's limits: requests per second, burst and requests per day."""

LEVELS = {"debug": "debug", "info": "info", "warn": "warning", "warning": "warning", "error": "error", "fatal": "critical"}

WRITE_MODES = {"0": "async", "1": "sync-majority", "2": "sync-all"}

NODE = re.compile(r"([^:\s]+):(\[[^\]\s]+\]|[^:\s]+):([0-9]{1,5})(?::([0-9]{1,9}))?")
"""An entry of ``RF_HA_NODES``: ``id:host:raft_port[:priority]``; an IPv6 address is in brackets."""

TLS_FILES = {
    "RF_HA_TLS_CA": "cluster.tls_ca",
    "RF_HA_TLS_CERT": "cluster.tls_certificate",
    "RF_HA_TLS_KEY": "cluster.tls_key",
}

MEMBER_NUMBERS = {"RF_HA_REDIRECT_STATUS": "cluster.redirect_status", "RF_HA_RETRY_AFTER": "http.retry_after_s"}

MEMBER_NAMES = {"RF_HA_NODES", "RF_HA_SYNC_MODE", "RF_HA_TLS", *TLS_FILES, *MEMBER_NUMBERS}
"""Variables that apply only if ``RF_HA_ENABLED`` is 1."""

WHOLE_NUMBERS = {
    # If two variables map to the same setting, the later entry wins.
    "RF_HTTP_RETRY_AFTER": "http.retry_after_s",
    "BP_RETRY_AFTER_SEC": "http.retry_after_s",
    "BP_MAX_ACTIVE_CONNS": "http.max_connections",
    "RF_HA_HEARTBEAT_MS": "raft.heartbeat_interval_ms",
    "RF_HA_ELECTION_TIMEOUT_MS": "raft.election_timeout_ms",
}

SUPPORTED = {
    *WHOLE_NUMBERS,
    *(name for name, _default in RATE_DEFAULTS),
    "PORT",
    "RF_HTTP_PORT",
    "RF_HTTP_ADDR",
    "RF_BEARER_TOKENS",
    "RF_AUTH_SKIP_PREFIXES",
    "RF_HTTP_DISABLE_RL",
    "RF_ROCKET",
    "RF_HA_ENABLED",
    "RF_HA_NODE_ID",
    "LOG_LEVEL",
}

LEGACY_NAME = re.compile(r"RF_.+|RAMFORGE_.+|RL_DEFAULT_.+|BP_MAX_SEALED_Q|LOG_TIMESTAMP")
"""Matches the C implementation's variables. Those that are not in ``SUPPORTED`` are ignored with a warning."""


@attrs.define
class LegacySettings:
    """The result of ``translate``. ``settings`` maps each setting's path to its value and its source variable."""

    settings: dict[str, tuple[object, str]] = attrs.Factory(dict)
    defaults: dict[str, tuple[object, str]] = attrs.Factory(dict)
    """Like ``settings``, but the configuration file overrides them."""
    warnings: list[str] = attrs.Factory(list)
    errors: list[str] = attrs.Factory(list)


def translate(environ: Mapping[str, str], host_name: str = "") -> LegacySettings:
    """Translate all legacy variables in ``environ``. Errors are collected, not raised.

    A cluster member's node id is ``RF_HA_NODE_ID``, or else ``host_name``, or else the variable ``HOSTNAME``.
    """
    present = {name: value for name, value in environ.items() if value}
    result = LegacySettings()
    _translate_rocket(present, result)
    _translate_listener(present, result)
    _translate_numbers(present, WHOLE_NUMBERS, result)
    _translate_auth(present, result)
    if "RF_HA_NODE_ID" in present:
        result.settings["raft.node_id"] = (present["RF_HA_NODE_ID"], "RF_HA_NODE_ID")
    enabled = present.get("RF_HA_ENABLED", "0")
    is_member = enabled == "1"
    if is_member:
        _translate_member(present, host_name or present.get("HOSTNAME", ""), result)
    elif enabled.lower() not in ("0", "false", "no", "off"):
        # Taking "true" for 1 would put a node that has run standalone into a cluster, with data of its own.
        result.errors.append(f"environment RF_HA_ENABLED: must be 1 for a cluster member or 0 for a standalone node: {enabled!r}")
    _translate_log_level(present, result)
    _reject_read_only(present, result)
    _warn_of_ignored(present, SUPPORTED | MEMBER_NAMES if is_member else SUPPORTED, result)
    return result


def parse_tokens(text: str, defaults: tuple[int, int, int]) -> list[tuple[str, tuple[int, int, int]]]:
    """Parse comma-separated ``token[@rps[:burst[:daily]]]`` entries into (token, (rps, burst, daily)) pairs.

    If a token is repeated, the first entry wins. A missing, zero or invalid number takes its default. Raise ``ValueError``
    for more than ``MAX_TOKENS`` tokens or one longer than ``MAX_TOKEN_BYTES``, which the C implementation silently dropped.
    """
    tokens: dict[str, tuple[int, int, int]] = {}
    for entry in text.split(","):
        token, _, limits = entry.strip().partition("@")
        if len(token.encode()) > MAX_TOKEN_BYTES:
            raise ValueError(f"a token is longer than {MAX_TOKEN_BYTES} bytes")
        numbers = [_leading_number(part) for part in limits.split(":")[:3]]
        numbers += [0] * (3 - len(numbers))
        if token:
            rps, burst, daily = (number or default for number, default in zip(numbers, defaults, strict=True))
            tokens.setdefault(token, (rps, burst, daily))
    if len(tokens) > MAX_TOKENS:
        raise ValueError(f"{len(tokens)} tokens are listed, but at most {MAX_TOKENS} are allowed")
    return list(tokens.items())


def _leading_number(text: str) -> int:
    digits = re.match(r"\s*([0-9]{1,400})", text)
    return int(digits[1]) if digits else 0


def _translate_rocket(present: Mapping[str, str], result: LegacySettings) -> None:
    """Translate ``RF_ROCKET``, which turned off the C implementation's disk log, into memory-only storage for new topics."""
    if not present.get("RF_ROCKET", "0").startswith("0"):
        result.settings["topics.default_storage"] = ("rocket", "RF_ROCKET")
        result.warnings.append(
            "environment RF_ROCKET: new topics are kept in memory only by default, and are lost on a restart or "
            "leader change; existing topics keep their storage"
        )


def _translate_listener(present: Mapping[str, str], result: LegacySettings) -> None:
    """Set the address to listen on from ``RF_HTTP_PORT``, ``PORT`` or ``RF_HTTP_ADDR``, in that order of precedence.

    Only ``RF_HTTP_ADDR`` can include a host.
    """
    name = next((name for name in ("RF_HTTP_PORT", "PORT", "RF_HTTP_ADDR") if name in present), None)
    if name is None:
        return
    host = ""
    port = present[name]
    if name == "RF_HTTP_ADDR":
        host, _, port = port.rpartition(":")
    if not re.fullmatch(r"[0-9]{1,5}", port.strip()):
        result.errors.append(f"environment {name}: expected a port, got {present[name]!r}")
        return
    result.settings["http.port"] = (int(port), name)
    if host:
        result.settings["http.host"] = (host.strip("[]"), name)


def _translate_numbers(present: Mapping[str, str], names: Mapping[str, str], result: LegacySettings) -> None:
    for name, path in names.items():
        if name not in present:
            continue
        if re.fullmatch(r"[0-9]{1,18}", present[name].strip()):
            result.settings[path] = (int(present[name]), name)
        else:
            result.errors.append(f"environment {name}: expected a whole number, got {present[name]!r}")


def _translate_member(present: Mapping[str, str], host_name: str, result: LegacySettings) -> None:
    """Translate the cluster variables. ``RF_HA_NODES`` is required, or the node would acknowledge unreplicated writes."""
    if "RF_HA_NODES" not in present:
        result.errors.append("environment RF_HA_ENABLED=1: RF_HA_NODES must name the nodes (id:host:raft_port[:priority],...)")
        return
    try:
        result.settings["cluster.nodes"] = (parse_nodes(present["RF_HA_NODES"]), "RF_HA_NODES")
    except ValueError as exc:
        result.errors.append(f"environment RF_HA_NODES: {exc}")
    result.defaults["cluster.forward"] = (False, "RF_HA_ENABLED")  # the C implementation's followers redirect
    if "RF_HA_NODE_ID" not in present and host_name:
        result.settings["raft.node_id"] = (host_name, "RF_HA_NODES (the name of this machine)")
    if "RF_HA_SYNC_MODE" in present:
        mode = WRITE_MODES.get(present["RF_HA_SYNC_MODE"].strip())
        if mode is None:
            result.errors.append(f"environment RF_HA_SYNC_MODE: must be 0, 1 or 2, got {present['RF_HA_SYNC_MODE']!r}")
        else:
            result.settings["cluster.write_mode"] = (mode, "RF_HA_SYNC_MODE")
    _translate_numbers(present, MEMBER_NUMBERS, result)
    _translate_member_tls(present, result)


def parse_nodes(text: str) -> list[dict[str, object]]:
    """Parse comma-separated ``id:host:raft_port[:priority]`` entries for ``cluster.nodes``, or raise ``ValueError``."""
    tables = []
    for entry in filter(None, (part.strip() for part in text.split(","))):
        parts = NODE.fullmatch(entry)
        if parts is None:
            raise ValueError(f"expected id:host:raft_port[:priority], got {entry!r}")
        table: dict[str, object] = {"id": parts[1], "host": parts[2].strip("[]"), "raft_port": int(parts[3])}
        if parts[4]:
            table["priority"] = int(parts[4])
        tables.append(table)
    if not tables:
        raise ValueError("must list at least one node")
    return tables


def _translate_member_tls(present: Mapping[str, str], result: LegacySettings) -> None:
    """Translate the variables that name the TLS files for peer connections.

    ``RF_HA_TLS=1`` requires all three files and ``RF_HA_TLS=0`` ignores them. If it is unset, any that are given are used.
    """
    switch = present.get("RF_HA_TLS", "").strip()
    if switch == "0":
        return
    if switch not in ("", "1"):
        result.errors.append(f"environment RF_HA_TLS: must be 0 or 1, got {present['RF_HA_TLS']!r}")
    missing = [name for name in TLS_FILES if name not in present]
    if switch == "1" and missing:
        result.errors.append(f"environment RF_HA_TLS=1: {', '.join(missing)} must be set")
        return
    result.settings.update((path, (present[name], name)) for name, path in TLS_FILES.items() if name in present)


def _translate_auth(present: Mapping[str, str], result: LegacySettings) -> None:
    if "RF_AUTH_SKIP_PREFIXES" in present:
        prefixes = [part.strip() for part in re.split("[,;]", present["RF_AUTH_SKIP_PREFIXES"]) if part.strip()]
        result.settings["auth.skip_prefixes"] = (prefixes, "RF_AUTH_SKIP_PREFIXES")
    if not present.get("RF_HTTP_DISABLE_RL", "0").startswith("0"):
        result.settings["auth.rate_limits"] = (False, "RF_HTTP_DISABLE_RL")
    if "RF_BEARER_TOKENS" in present:
        rps, burst, daily = (_leading_number(present.get(name, "")) or default for name, default in RATE_DEFAULTS)
        try:
            tokens = parse_tokens(present["RF_BEARER_TOKENS"], (rps, burst, daily))
        except ValueError as exc:
            result.errors.append(f"environment RF_BEARER_TOKENS: {exc}")
        else:
            tables = [_token_table(f"legacy-{number}", *token) for number, token in enumerate(tokens, start=1)]
            result.settings["auth.tokens"] = (tables, "RF_BEARER_TOKENS")


def _token_table(name: str, token: str, limits: tuple[int, int, int]) -> dict[str, object]:
    rps, burst, daily = limits
    digest = hashlib.sha256(token.encode()).hexdigest()
    return {"name": name, "sha256": digest, "scopes": ["*"], "requests_per_second": rps, "burst": burst, "daily": daily}


def _translate_log_level(present: Mapping[str, str], result: LegacySettings) -> None:
    """Translate ``LOG_LEVEL``. An unknown level is only a warning, because other programs read this variable too."""
    if "LOG_LEVEL" not in present:
        return
    level = LEVELS.get(present["LOG_LEVEL"].strip().lower())
    if level is None:
        result.warnings.append(f"environment LOG_LEVEL: {present['LOG_LEVEL']!r} is not a log level, so it is ignored")
    else:
        result.settings["logging.level"] = (level, "LOG_LEVEL")


def _reject_read_only(present: Mapping[str, str], result: LegacySettings) -> None:
    """Reject the variables with which the C implementation refused writes. Ignoring them would let this node store some."""
    for name in ("RF_HTTP_READ_ONLY", "RF_HTTP_FORCE_FOLLOWER"):
        if present.get(name, "0") != "0":
            result.errors.append(
                f"environment {name}: is not supported, and this node would accept writes; "
                "unset it, and give the clients tokens with only the scope read"
            )


def _warn_of_ignored(present: Mapping[str, str], supported: set[str], result: LegacySettings) -> None:
    ignored = sorted(name for name in present if LEGACY_NAME.fullmatch(name) and name not in supported)
    if "RF_HA_NODES" in ignored:
        result.warnings.append("RF_HA_ENABLED is not 1, so this node runs standalone, not as a cluster member")
    if ignored:
        result.warnings.append(f"these variables of the C implementation are not supported and are ignored: {', '.join(ignored)}")
