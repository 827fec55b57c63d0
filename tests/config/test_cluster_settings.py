"""Cluster settings: the node list, values derived from a member's entry, and invalid configurations."""

import json

import pytest

from ayder.config import report
from ayder.config.loading import load_config, token_hash
from tests.config.config_errors import config_errors

A_HASH = token_hash("a")


def member(id: str, raft_port: int, **more: object) -> dict[str, object]:
    return {"id": id, "host": "127.0.0.1", "raft_port": raft_port, **more}


THREE = [member("a", 7000), member("b", 7002, http_url="http://127.0.0.1:9000"), member("c", 7004, priority=11)]
FILES = {"cluster.tls_ca": "ca", "cluster.tls_certificate": "c", "cluster.tls_key": "k"}


def of_cluster(nodes: list[dict[str, object]], **flags: str) -> dict[str, str]:
    return {"cluster.nodes": json.dumps(nodes), "raft.node_id": "a"} | {
        name.replace("__", "."): text for name, text in flags.items()
    }


def test_the_defaults_are_standalone_and_majority_acknowledgement() -> None:
    cluster = load_config({}, {}, None).cluster
    assert (cluster.nodes, cluster.write_mode, cluster.redirect_status, cluster.forward) == ((), "sync-majority", 307, True)


def test_the_nodes_can_be_written_as_tables_as_toml_and_as_json() -> None:
    toml = "".join(
        "[[cluster.nodes]]\n" + "".join(f"{name} = {json.dumps(value)}\n" for name, value in node.items()) for node in THREE
    )
    from_file = load_config({"raft.node_id": "a"}, {}, toml)
    inline = ", ".join(report._as_toml(node) for node in from_file.cluster.nodes)
    from_environment = load_config({"raft.node_id": "a"}, {"AYDER_CLUSTER__NODES": f"[{inline}]"}, None)
    from_flag = load_config(of_cluster(THREE), {}, None)
    assert from_file == from_environment == from_flag
    assert [node.id for node in from_file.cluster.nodes] == ["a", "b", "c"]
    assert [node.client_url for node in from_file.cluster.nodes] == [
        "http://127.0.0.1:7001",
        "http://127.0.0.1:9000",
        "http://127.0.0.1:7005",
    ]


@pytest.mark.parametrize(
    ("http_url", "address"),
    [
        ("", ("127.0.0.1", 7001)),
        ("http://127.0.0.9:81", ("127.0.0.9", 81)),
        ("http://127.0.0.9", ("127.0.0.9", 80)),
        ("https://ayder.example", ("127.0.0.1", 7001)),
    ],
)
def test_a_members_listen_address_is_derived_from_its_entry(http_url: str, address: tuple[str, int]) -> None:
    config = load_config(of_cluster([member("a", 7000, http_url=http_url), *THREE[1:]]), {}, None)
    assert (config.http.host, config.http.port) == address
    assert {config.origins["http.host"], config.origins["http.port"]} == {"derived from cluster.nodes"}
    assert config.warnings == ()


def test_a_member_that_serves_tls_listens_at_its_http_url() -> None:
    nodes = [member("a", 7000, http_url="https://127.0.0.1:8443"), *THREE[1:]]
    config = load_config(of_cluster(nodes, http__tls_certificate="c", http__tls_key="k"), {}, None)
    assert config.http.port == 8443
    (found,) = config_errors(of_cluster(THREE, http__tls_certificate="c", http__tls_key="k"))
    assert "http_url of a must begin with https://" in found


def test_explicit_settings_override_derived_ones() -> None:
    config = load_config(of_cluster(THREE), {"AYDER_HTTP__HOST": "::1"}, None)
    assert (config.http.host, config.origins["http.host"]) == ("::1", "environment AYDER_HTTP__HOST")
    assert (config.http.port, config.origins["http.port"]) == (7001, "derived from cluster.nodes")
    config = load_config(of_cluster(THREE, http__port="8080"), {}, None)
    assert (config.http.port, config.origins["http.port"]) == (8080, "flag")
    (warning,) = config.warnings
    assert "listens on port 8080, but the others send clients to http://127.0.0.1:7001" in warning


def test_members_on_a_network_need_certificates_and_should_have_tokens() -> None:
    nodes = [member(name, 7000, host=f"{name}.example") for name in "abc"]
    (found,) = config_errors(of_cluster(nodes))
    assert found.startswith("cluster: without tls_ca, tls_certificate and tls_key every node must be on loopback")
    assert found.endswith("; a.example, b.example, c.example are not")
    config = load_config(of_cluster(nodes) | FILES, {}, None)
    assert (config.http.host, config.http.port) == ("a.example", 7001)
    assert config.auth.tokens == ()
    assert "each node generates its own token" in config.warnings[0]
    (warning,) = load_config(of_cluster(nodes) | FILES, {"RF_BEARER_TOKENS": "x"}, None).warnings
    assert "/metrics stays public" in warning


@pytest.mark.parametrize("count", [2, 4, 6, 8, 9])
def test_a_cluster_has_an_odd_number_of_nodes_and_at_most_seven(count: int) -> None:
    (found,) = config_errors(of_cluster([member(f"n{number}", 7000 + 2 * number) for number in range(count)]))
    assert found.startswith(f"cluster: nodes: a cluster has 1, 3, 5 or 7 nodes, not {count}: an even number tolerates no more")


@pytest.mark.parametrize("count", [1, 3, 5, 7])
def test_valid_cluster_sizes(count: int) -> None:
    nodes = [member("abcdefg"[number], 7000 + 2 * number) for number in range(count)]
    assert len(load_config(of_cluster(nodes), {}, None).cluster.nodes) == count


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("second", "expected"),
    [
        (member("a", 7002), "cluster.nodes: two nodes have the same id: a"),
        (member("b", 7000), "cluster.nodes: one address is used twice"),
        (member("b", 7001), "cluster.nodes: one address is used twice"),
        (member("b", 6999), "cluster.nodes: one address is used twice"),
        (member("b", 7002, http_url="http://127.0.0.1:7001"), "cluster.nodes: one address is used twice"),
        (member("b", 65535), "cluster.nodes[1].raft_port: must be at most 65534, got 65535 (from flag)"),
        (member("b", 0), "cluster.nodes[1].raft_port: must be at least 1"),
        (member("b c", 7002), "cluster.nodes[1].id: not a name: 'b c'"),
        (member("b", 7002, host="x\r\ny"), "cluster.nodes[1].host: not a host"),
        (member("b", 7002, host="fe80::1%x\r\ny"), "cluster.nodes[1].host: not a host"),
        (member("b", 7002, host="0.0.0.0"), "cluster.nodes[1].host: must be a specific address"),
        (member("b", 7002, host=""), "cluster.nodes[1].host: not a host"),
        (member("b", 7002, http_url="http://h/path"), "cluster.nodes[1].http_url: not the URL of a node"),
        (member("b", 7002, http_url="http://u@h"), "cluster.nodes[1].http_url: not the URL of a node"),
        (member("b", 7002, http_url="http://h:1\n"), "cluster.nodes[1].http_url: not the URL of a node"),
        (member("b", 7002, http_url="http://h:99999"), "cluster.nodes[1].http_url: not the URL of a node"),
        (member("b", 7002, http_url="ftp://h"), "cluster.nodes[1].http_url: not the URL of a node"),
        (member("b", 7002, colour="red"), "cluster.nodes[1].colour: no such setting"),
        ({"id": "b", "host": "::1"}, "cluster.nodes[1].raft_port: is missing"),
    ],
)
def test_an_invalid_node_entry_is_rejected(second: dict[str, object], expected: str) -> None:
    (found,) = config_errors(of_cluster([THREE[0], second, THREE[2]]))
    assert found.startswith(expected)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"raft.node_id": "z"}, "raft.node_id: 'z' is not among cluster.nodes (a, b, c)"),
        ({"cluster.tls_ca": "x"}, "cluster: tls_ca, tls_certificate and tls_key must be set together"),
        ({"cluster.write_mode": "quorum"}, "cluster.write_mode: must be one of async, sync-majority, sync-all; got 'quorum'"),
        ({"cluster.redirect_status": "302"}, "cluster.redirect_status: must be one of 307, 308; got 302"),
        ({"cluster.max_frame_bytes": "8388608"}, "cluster.max_frame_bytes must exceed raft.max_block_bytes"),
        ({"kv.max_value_bytes": "16777216"}, "cluster.max_frame_bytes must exceed raft.max_block_bytes, "),
        ({"cluster.name": "a b"}, "cluster.name: not a name"),
        ({"cluster.nodes": "[{]"}, "cluster.nodes: expected a TOML or JSON array, got '[{]'"),
        ({"cluster.nodes": "7"}, "cluster.nodes: expected an array of tables"),
    ],
)
def test_an_invalid_cluster_is_rejected(flags: dict[str, str], expected: str) -> None:
    (found,) = config_errors(of_cluster(THREE) | flags)
    assert found.startswith(expected)


def test_a_member_must_set_its_node_id_even_if_the_default_would_match() -> None:
    """Two machines that share a file without ``node_id`` would both use the default id."""
    nodes = [member("node-1", 7000), *THREE[1:]]
    assert config_errors({"cluster.nodes": json.dumps(nodes)}) == ["raft.node_id: must be set to this node's id in cluster.nodes"]
    assert load_config(of_cluster(nodes) | {"raft.node_id": "node-1"}, {}, None).http.port == 7001


def test_a_members_listing_round_trips() -> None:
    config = load_config(of_cluster(THREE), {}, None)
    listing = [line for line in report.effective_settings(config) if not line.startswith("auth.tokens")]
    assert load_config({}, {}, "\n".join(listing)) == config
    assert "http.port = 7001  # derived from cluster.nodes" in listing
