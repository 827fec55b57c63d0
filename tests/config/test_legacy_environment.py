"""The C implementation's environment variables: which are translated, rejected, or ignored with a warning."""

import pytest

from ayder.config.legacy_environment import parse_tokens
from ayder.config.loading import load_config, token_hash
from ayder.config.settings import Config
from tests.config.config_errors import config_errors

A_HASH = token_hash("a")


@pytest.mark.parametrize(
    ("environ", "port"),
    [
        ({"PORT": "1", "RF_HTTP_PORT": "2", "RF_HTTP_ADDR": ":3"}, 2),
        ({"PORT": "1", "RF_HTTP_ADDR": ":3"}, 1),
        ({"RF_HTTP_ADDR": ":3"}, 3),
        ({"RF_HTTP_ADDR": "3"}, 3),
        ({"PORT": ""}, 1109),
    ],
)
def test_precedence_of_legacy_port_variables(environ: dict[str, str], port: int) -> None:
    config = load_config({}, environ, None)
    assert (config.http.host, config.http.port) == ("127.0.0.1", port)


def test_only_rf_http_addr_sets_the_host() -> None:
    config = load_config({}, {"RF_HTTP_ADDR": "[::]:3"}, None)
    assert (config.http.host, config.http.port) == ("::", 3)


def test_flags_and_ayder_variables_override_legacy_ones() -> None:
    assert load_config({"http.port": "9"}, {"RF_HTTP_PORT": "2"}, None).http.port == 9
    assert load_config({}, {"RF_HTTP_PORT": "2", "AYDER_HTTP__PORT": "8"}, None).http.port == 8


DEFAULTS = (50, 100, 100_000)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("dev", [("dev", DEFAULTS)]),
        ("dev@5", [("dev", (5, 100, 100_000))]),
        ("dev@5:6:7,b@:8", [("dev", (5, 6, 7)), ("b", (50, 8, 100_000))]),
        ("dev@scope:token2:token3", [("dev", DEFAULTS)]),
        ("dev@0:0:0", [("dev", DEFAULTS)]),
        ("dev@12abc", [("dev", (12, 100, 100_000))]),
        ("dev@55555555555555:55555555555555:99999999999999999999999", [("dev", (55555555555555, 55555555555555, 10**23 - 1))]),
        ("a, b ,,@5,a@9", [("a", DEFAULTS), ("b", DEFAULTS)]),
    ],
)
def test_old_token_grammar(text: str, expected: list[tuple[str, tuple[int, int, int]]]) -> None:
    assert parse_tokens(text, DEFAULTS) == expected
    tokens = load_config({}, {"RF_BEARER_TOKENS": text}, None).auth.tokens
    found = [(token.sha256, (token.requests_per_second, token.burst, token.daily)) for token in tokens]
    assert found == [(token_hash(name), limits) for name, limits in expected]
    assert all(token.scopes == ("*",) for token in tokens)


def test_old_default_limits() -> None:
    environ = {"RF_BEARER_TOKENS": "a", "RL_DEFAULT_RPS": "1", "RL_DEFAULT_BURST": "0", "RL_DEFAULT_DAILY": "3"}
    (token,) = load_config({}, environ, None).auth.tokens
    assert (token.requests_per_second, token.burst, token.daily) == (1, 100, 3)


@pytest.mark.parametrize("text", ["x" * 128, ",".join(f"t{n}" for n in range(129))])
def test_too_many_or_too_long_tokens_are_rejected_not_dropped(text: str) -> None:
    (found,) = config_errors(environ={"RF_BEARER_TOKENS": text})
    assert found.startswith("environment RF_BEARER_TOKENS: ")


def test_other_supported_legacy_variables() -> None:
    environ = {
        "RF_HTTP_DISABLE_RL": "1", "RF_AUTH_SKIP_PREFIXES": "/a;/b,/c", "BP_RETRY_AFTER_SEC": "4", "RF_HTTP_RETRY_AFTER": "3",
        "RF_HA_NODE_ID": "n1", "RF_HA_HEARTBEAT_MS": "200", "RF_HA_ELECTION_TIMEOUT_MS": "2000", "LOG_LEVEL": "WARN",
        "RF_ROCKET": "0", "RF_HA_ENABLED": "0",
    }  # fmt: skip
    config = load_config({}, environ, None)
    assert (config.auth.rate_limits, config.auth.skip_prefixes) == (False, ("/a", "/b", "/c"))
    assert (config.raft.node_id, config.raft.heartbeat_interval_ms, config.raft.election_timeout_ms) == ("n1", 200, 2000)
    assert (config.http.retry_after_s, config.logging.level) == (4, "warning")
    assert config.warnings == ()


def test_rf_rocket_sets_the_default_storage_and_warns() -> None:
    assert load_config({}, {}, None).topics.default_storage == "sealed"
    config = load_config({}, {"RF_ROCKET": "1"}, None)
    assert config.topics.default_storage == "rocket"
    (warning,) = config.warnings
    assert "RF_ROCKET" in warning and "memory only" in warning
    assert load_config({"topics.default_storage": "sealed"}, {"RF_ROCKET": "1"}, None).topics.default_storage == "sealed"


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({"RF_HA_ENABLED": "1"}, "RF_HA_ENABLED=1: RF_HA_NODES must name the nodes"),
        ({"RF_HA_ENABLED": "1", "RF_HA_NODES": "a,b,c"}, "expected id:host:raft_port[:priority], got 'a'"),
        ({"RF_HA_ENABLED": "1", "RF_HA_NODES": " , "}, "environment RF_HA_NODES: must list at least one node"),
        ({"PORT": "http"}, "environment PORT: expected a port"),
        ({"RF_HTTP_PORT": "70000"}, "http.port: must be at most 65535, got 70000 (from environment RF_HTTP_PORT)"),
        ({"BP_MAX_ACTIVE_CONNS": "-1"}, "environment BP_MAX_ACTIVE_CONNS: expected a whole number"),
    ],
)
def test_invalid_legacy_variables_are_rejected(environ: dict[str, str], expected: str) -> None:
    (found,) = config_errors(environ=environ)
    assert expected in found


OLD_NODES = "a:127.0.0.1:7000,b:[::1]:7000:20, c:localhost:7010"
OLD_MEMBER = {"RF_HA_ENABLED": "1", "RF_HA_NODES": OLD_NODES, "RF_HA_NODE_ID": "b"}


def test_a_cluster_of_legacy_variables_redirects_unless_it_is_told_to_forward() -> None:
    assert not load_config({}, OLD_MEMBER, None).cluster.forward
    assert load_config({}, OLD_MEMBER, "[cluster]\nforward = true").cluster.forward
    assert load_config({}, OLD_MEMBER | {"AYDER_CLUSTER__FORWARD": "true"}, None).cluster.forward
    assert load_config({"cluster.forward": "true"}, OLD_MEMBER, None).cluster.forward


def test_legacy_cluster_variables_configure_a_cluster() -> None:
    environ = OLD_MEMBER | {"RF_HA_SYNC_MODE": "2", "RF_HA_REDIRECT_STATUS": "308", "RF_HA_RETRY_AFTER": "4"}
    config = load_config({}, environ | {"BP_RETRY_AFTER_SEC": "9", "RF_HTTP_RETRY_AFTER": "8"}, None)
    found = [(node.id, node.host, node.raft_port, node.priority, node.client_url) for node in config.cluster.nodes]
    assert found == [
        ("a", "127.0.0.1", 7000, 10, "http://127.0.0.1:7001"),
        ("b", "::1", 7000, 20, "http://[::1]:7001"),
        ("c", "localhost", 7010, 10, "http://localhost:7011"),
    ]
    assert (config.raft.node_id, config.http.host, config.http.port) == ("b", "::1", 7001)
    assert (config.cluster.write_mode, config.cluster.redirect_status, config.http.retry_after_s) == ("sync-all", 308, 4)
    assert config.origins["cluster.nodes"] == "environment RF_HA_NODES"
    assert config.warnings == ()


@pytest.mark.parametrize(("mode", "expected"), [("0", "async"), ("1", "sync-majority"), ("2", "sync-all")])
def test_old_write_modes(mode: str, expected: str) -> None:
    assert load_config({}, OLD_MEMBER | {"RF_HA_SYNC_MODE": mode}, None).cluster.write_mode == expected


def test_a_legacy_members_id_defaults_to_the_host_name() -> None:
    environ = {name: value for name, value in OLD_MEMBER.items() if name != "RF_HA_NODE_ID"}
    config = load_config({}, environ | {"HOSTNAME": "a"}, None, host_name="c")
    assert config.raft.node_id == "c"
    assert config.origins["raft.node_id"] == "environment RF_HA_NODES (the name of this machine)"
    assert load_config({}, environ | {"HOSTNAME": "a"}, None).raft.node_id == "a"
    assert load_config({"raft.node_id": "a"}, environ, None, host_name="elsewhere").raft.node_id == "a"


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"RF_HA_NODE_ID": "d"}, "raft.node_id: 'd' is not among cluster.nodes (a, b, c)"),
        ({"RF_HA_NODE_ID": "", "HOSTNAME": "d"}, "raft.node_id: 'd' is not among cluster.nodes (a, b, c)"),
        ({"RF_HA_NODE_ID": "", "RF_HA_NODES": "node-1:::1:7000"}, "expected id:host:raft_port[:priority], got 'node-1:::1:7000'"),
        ({"RF_HA_NODE_ID": "", "RF_HA_NODES": "node-1:localhost:7000"}, "raft.node_id: must be set to this node's id"),
    ],
)
def test_a_legacy_member_missing_from_the_list_never_runs_standalone(changed: dict[str, str], expected: str) -> None:
    """A node that is missing from its own member list would bootstrap a cluster by itself."""
    (found,) = config_errors(environ=OLD_MEMBER | changed)
    assert expected in found


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"RF_HA_SYNC_MODE": "3"}, "environment RF_HA_SYNC_MODE: must be 0, 1 or 2, got '3'"),
        ({"RF_HA_REDIRECT_STATUS": "302"}, "cluster.redirect_status: must be one of 307, 308; got 302"),
        ({"RF_HA_RETRY_AFTER": "soon"}, "environment RF_HA_RETRY_AFTER: expected a whole number"),
        ({"RF_HA_TLS": "yes"}, "environment RF_HA_TLS: must be 0 or 1, got 'yes'"),
        ({"RF_HA_TLS": "1", "RF_HA_TLS_CA": "x"}, "environment RF_HA_TLS=1: RF_HA_TLS_CERT, RF_HA_TLS_KEY must be set"),
        ({"RF_HA_TLS_CA": "x"}, "cluster: tls_ca, tls_certificate and tls_key must be set together"),
        ({"RF_HA_NODES": OLD_NODES.replace("localhost", "c.example")}, "every node must be on loopback; c.example is not"),
        ({"RF_HA_NODES": OLD_NODES + ",d:localhost:7020"}, "cluster: nodes: a cluster has 1, 3, 5 or 7 nodes, not 4"),
    ],
)
def test_an_invalid_legacy_cluster_is_rejected(changed: dict[str, str], expected: str) -> None:
    (found,) = config_errors(environ=OLD_MEMBER | changed)
    assert expected in found


def test_legacy_tls_variables() -> None:
    files = {"RF_HA_TLS_CA": "ca.pem", "RF_HA_TLS_CERT": "b.pem", "RF_HA_TLS_KEY": "b.key"}
    cluster = load_config({}, OLD_MEMBER | files | {"RF_HA_TLS": "1"}, None).cluster
    assert (cluster.tls_ca, cluster.tls_certificate, cluster.tls_key) == ("ca.pem", "b.pem", "b.key")
    assert load_config({}, OLD_MEMBER | files, None).cluster == cluster
    assert load_config({}, OLD_MEMBER | files | {"RF_HA_TLS": "0"}, None).cluster.tls_ca == ""


@pytest.mark.parametrize("enabled", ["true", "YES", "on", "2", "1 ", '"1"'])
def test_an_unclear_rf_ha_enabled_is_rejected(enabled: str) -> None:
    (found,) = config_errors(environ=OLD_MEMBER | {"RF_HA_ENABLED": enabled})
    assert found.startswith("environment RF_HA_ENABLED: must be 1")


@pytest.mark.parametrize("enabled", ["0", "false", "No", "OFF", ""])
def test_a_node_with_clustering_turned_off_runs_standalone(enabled: str) -> None:
    config = load_config({}, OLD_MEMBER | {"RF_HA_ENABLED": enabled, "RF_HA_TLS": "1", "RF_HA_SYNC_MODE": "9"}, None)
    assert config.cluster == Config().cluster
    alone, ignored = config.warnings
    assert "this node runs standalone, not as a cluster member" in alone
    assert ignored.endswith("ignored: RF_HA_NODES, RF_HA_SYNC_MODE, RF_HA_TLS")


def test_unsupported_cluster_variables_cause_a_warning() -> None:
    environ = OLD_MEMBER | {"RF_HA_BOOTSTRAP_LEADER": "1", "RF_HA_WRITE_CONCERN": "2", "RF_HA_DEDICATED_WORKER": "0"}
    (warning,) = load_config({}, environ, None).warnings
    assert warning.endswith("ignored: RF_HA_BOOTSTRAP_LEADER, RF_HA_DEDICATED_WORKER, RF_HA_WRITE_CONCERN")


def test_unsupported_variables_are_listed_in_one_warning() -> None:
    environ = {
        "RF_HA_TLS_CA": "x",
        "RAMFORGE_WORKERS": "4",
        "BP_MAX_SEALED_Q": "1",
        "LOG_TIMESTAMP": "1",
        "RF_BUS_DESC": "",
        "HOME": "/",
    }
    (warning,) = load_config({}, environ, None).warnings
    assert warning.endswith("ignored: BP_MAX_SEALED_Q, LOG_TIMESTAMP, RAMFORGE_WORKERS, RF_HA_TLS_CA")
    (warning,) = load_config({}, {"LOG_LEVEL": "7"}, None).warnings
    assert "LOG_LEVEL" in warning


@pytest.mark.parametrize("name", ["RF_HTTP_READ_ONLY", "RF_HTTP_FORCE_FOLLOWER"])
def test_a_variable_that_refused_writes_stops_the_start(name):
    for value in ("1", "true", "01"):
        (found,) = config_errors(environ={name: value})
        assert found.startswith(f"environment {name}: is not supported")
    for value in ("0", ""):
        assert load_config({}, {name: value}, None) == load_config({}, {}, None)
