"""Settings: precedence, limits, error reporting and the generated reference page."""

import pathlib
import tomllib

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.config import report
from ayder.config.loading import DEV_TOKEN, ConfigError, load_config, token_hash
from ayder.config.settings import Config, HttpConfig, RaftConfig, settings
from tests.config.config_errors import config_errors

ROOT = pathlib.Path(__file__).parents[2]
A_HASH = token_hash("a")


# ---- sources and precedence ----


def test_defaults_are_a_valid_configuration() -> None:
    config = load_config({}, {}, None)
    assert (config.http.host, config.http.port, config.storage.log) == ("127.0.0.1", 1109, "aof")
    assert set(config.origins.values()) == {"default"}
    assert attrs.evolve(config, auth=Config().auth) == Config()


def test_later_sources_win_and_each_source_is_recorded() -> None:
    toml = '[http]\nport = 1\nhost = "::1"\nmax_headers = 10\nmax_connections = 5\n'
    environ = {"PORT": "2", "AYDER_HTTP__MAX_HEADERS": "11", "BP_MAX_ACTIVE_CONNS": "6", "AYDER_HTTP__MAX_CONNECTIONS": "7"}
    config = load_config({"http.max_headers": "12"}, environ, toml)
    assert (config.http.host, config.http.port) == ("::1", 2)
    assert (config.http.max_headers, config.http.max_connections) == (12, 7)
    assert config.origins["http.host"] == "file"
    assert config.origins["http.port"] == "environment PORT"
    assert config.origins["http.max_connections"] == "environment AYDER_HTTP__MAX_CONNECTIONS"
    assert config.origins["http.max_headers"] == "flag"
    assert config.origins["http.tls_key"] == "default"


@pytest.mark.sampled
@pytest.mark.parametrize(("section", "attribute"), list(settings()), ids=lambda value: getattr(value, "name", value))
def test_every_setting_can_be_given_in_every_source(section: str, attribute: "attrs.Attribute[object]") -> None:
    path = f"{section}.{attribute.name}"
    text = report._as_toml(attribute.default)
    plain = attribute.default if isinstance(attribute.default, str) else text
    variable = f"AYDER_{section}__{attribute.name}".upper()
    from_file = load_config({}, {}, f"[{section}]\n{attribute.name} = {text}")
    from_environment = load_config({}, {variable: plain}, None)
    from_flag = load_config({path: plain}, {}, None)
    assert [c.origins[path] for c in (from_file, from_environment, from_flag)] == ["file", f"environment {variable}", "flag"]
    assert from_file == from_environment == from_flag == load_config({}, {}, None)


def test_lists_and_tables_are_parsed_from_text() -> None:
    tokens = f'[{{name = "x", sha256 = "{A_HASH}", scopes = ["consume:*"], daily = 7}}]'
    config = load_config({"auth.tokens": tokens}, {"AYDER_AUTH__SKIP_PREFIXES": "/a, /b"}, None)
    assert config.auth.skip_prefixes == ("/a", "/b")
    (token,) = config.auth.tokens
    assert (token.name, token.scopes, token.daily, token.burst) == ("x", ("consume:*",), 7, None)
    assert A_HASH not in repr(config)


# ---- errors ----


def test_all_errors_are_reported_together_with_path_and_source() -> None:
    found = config_errors(
        {"http.port": "65536", "http.prot": "1", "storage.gc_live_ratio": "nan"},
        {"AYDER_RAFT__TICK_MS": "soon", "AYDER_HTTP__HOTS": "x"},
        'zoo = 1\nstorage = 5\n[http]\nhost = 7\ncolour = 1\nprot = 1\n[[auth.tokens]]\nsha256 = "12"\nscopes = ["cook"]\n',
    )
    for expected in (
        "http.port: must be at most 65535, got 65536 (from flag)",
        "flag --set http.prot: no such setting; did you mean http.port?",
        "storage.gc_live_ratio: expected a number, got 'nan' (from flag)",
        "raft.tick_ms: expected a whole number, got 'soon' (from environment AYDER_RAFT__TICK_MS)",
        "environment AYDER_HTTP__HOTS: no such setting; did you mean AYDER_HTTP__HOST?",
        "zoo: no such setting",
        "storage: expected a table, got 5",
        "http.host: expected a string, got 7 (from file)",
        "http.colour: no such setting (from file)",
        "http.prot: no such setting; did you mean http.port? (from file)",
        "auth.tokens[0].name: is missing (from file)",
        "auth.tokens[0].sha256: must be the 64 lower-case hex digits of the token's SHA-256 (from file)",
    ):
        assert expected in found
    assert len(found) == 13
    assert any(line.startswith("auth.tokens[0].scopes: invalid scope") for line in found)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("toml", "expected"),
    [
        ("[raft]\nelection_timeout_ms = 499", "raft: election_timeout_ms (499) must be at least 5 times"),
        ('[http]\ntls_key = "k.pem"', "http: tls_certificate and tls_key must be set together"),
        (
            "[http]\nmax_bodies_in_flight_bytes = 1048576",
            "http: max_bodies_in_flight_bytes must be at least max_produce_body_bytes",
        ),
        ("[raft]\nmax_queued_bytes = 1048576", "raft.max_queued_bytes must be at least http.max_produce_body_bytes"),
        ("[topics]\nmax_partitions = 4", "topics: default_partitions must not exceed max_partitions"),
        ('[topics]\ndefault_storage = "paper"', "topics.default_storage: must be one of sealed, rocket; got 'paper'"),
        ("[http]\nport = true", "http.port: expected a whole number, got True"),
        ("[http]\nport = 1.5", "http.port: expected a whole number, got 1.5"),
        ("[storage]\ngc_live_ratio = inf", "storage.gc_live_ratio: must be a finite number"),
        ("[topics]\nauto_create = 1", "topics.auto_create: expected true or false, got 1"),
        ('[auth]\nskip_prefixes = "/a"', "auth.skip_prefixes: expected a list of strings"),
        ("[auth]\ntokens = 3", "auth.tokens: expected an array of tables"),
        ("[auth]\ntokens = [3]", "auth.tokens[0]: expected a table"),
        ('[http]\ncors_origins = ["example.com"]', "http.cors_origins: not an origin"),
        ('[logging]\nlevel = "loud"', "logging.level: must be one of debug, info, warning, error, critical; got 'loud'"),
        ('origins = {"http.port" = "x"}', "origins: no such setting"),
        ("[http", "configuration file: not valid TOML"),
    ],
)
def test_an_invalid_value_is_explained(toml: str, expected: str) -> None:
    (found,) = config_errors(toml=toml)
    assert found.startswith(expected)


def test_two_tokens_must_differ() -> None:
    entry = f'{{name = "%s", sha256 = "{A_HASH}"}}'
    (found,) = config_errors(toml=f"[auth]\ntokens = [{entry % 'x'}, {entry % 'y'}]")
    assert "two entries have the same sha256" in found


@pytest.mark.parametrize(
    "name", ["AYDER_FOO__BAR", "AYDER_HTTP_PORT", "ayder_http__port".upper().replace("PORT", "port"), "AYDER___"]
)
def test_an_unknown_ayder_variable_is_an_error(name: str) -> None:
    (found,) = config_errors(environ={name: "1"})
    assert found.startswith(f"environment {name}: no such setting")


@pytest.mark.parametrize(
    ("name", "same", "other"),
    [
        ("AYDER_HTTP_PORT", "1109", "1110"),
        ("AYDER_STORAGE_DATA_DIR", "./data", "/elsewhere"),
        ("AYDER_HTTP_CORS_ORIGINS", "", "https://a.example"),
        ("AYDER_RAFT_NODE_ID", "node-1", "node-2"),
        ("AYDER_LOGGING_LEVEL", "info", "loud"),
    ],
)
def test_a_variable_missing_an_underscore_is_an_error_unless_the_value_matches(name: str, same: str, other: str) -> None:
    assert load_config({}, {name: same}, None) == load_config({}, {}, None)
    (found,) = config_errors(environ={name: other})
    assert found.startswith(f"environment {name}: no such setting; did you mean AYDER_") and "__" in found


def test_variables_of_surrounding_scripts_are_ignored() -> None:
    """The C implementation's test suites export these."""
    around = {
        "AYDER_BIN": "/x",
        "AYDER_BASE": "http://127.0.0.1:1",
        "AYDER_WORKERS": "2",
        "AYDER_PID_FILE": "/x",
        "AYDER_FOO": "1",
    }
    assert load_config({}, around, None) == load_config({}, {}, None)


def test_kubernetes_service_variables_are_ignored() -> None:
    links = {"AYDER_PORT": "tcp://10.0.0.1:1109", "AYDER_SERVICE_HOST": "10.0.0.1", "AYDER_SERVICE_PORT_HTTP": "1109"}
    links["AYDER_PORT_1109_TCP_ADDR"] = "10.0.0.1"
    assert load_config({}, links, None) == load_config({}, {}, None)


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from([f"{s}.{a.name}" for s, a in settings()]), st.text(max_size=30), max_size=4))
def test_no_text_crashes_the_loader(flags: dict[str, str]) -> None:
    try:
        config = load_config(flags, {}, None)
    except ConfigError as exc:
        assert exc.errors
        assert all(line for line in exc.errors)
    else:
        assert {config.origins[path] for path in flags} <= {"flag"}


def test_sections_enforce_limits_without_the_loader() -> None:
    with pytest.raises(ValueError, match="at most 65535"):
        HttpConfig(port=70_000)
    with pytest.raises(ValueError, match="at least 5 times"):
        RaftConfig(heartbeat_interval_ms=500)


# ---- the dev token ----


def token_names(config: Config) -> list[str]:
    return [token.name for token in config.auth.tokens]


def test_only_a_node_on_loopback_accepts_the_dev_token() -> None:
    (token,) = load_config({}, {}, None).auth.tokens
    assert (token.sha256, token.scopes) == (token_hash(DEV_TOKEN), ("*",))
    assert token_names(load_config({"http.host": "0.0.0.0"}, {}, None)) == []
    assert token_names(load_config({}, {}, None, bind_known=False)) == []
    assert token_names(load_config({}, {"RF_BEARER_TOKENS": "secret"}, None)) == ["legacy-1"]


def test_insecure_dev_accepts_the_dev_token_anywhere_and_warns() -> None:
    config = load_config({"http.host": "0.0.0.0", "auth.insecure_dev": "true"}, {}, None)
    assert token_names(config) == ["dev"]
    assert "insecure_dev" in config.warnings[0]


# ---- the documentation ----


def test_the_reference_page_is_up_to_date() -> None:
    page = (ROOT / "docs" / "reference" / "configuration.md").read_text(encoding="utf-8")
    assert report.rewrite_tables(page) == page, "stale: run `make docs`"
    for section, attribute in settings():
        assert f"| `{attribute.name}` |" in page, section
    assert "| `raft_port` | (required) | 1 … 65534 |" in page


def test_every_setting_has_help_and_a_name_that_ends_in_its_unit() -> None:
    suffixes = {"ms": ("_ms",), "s": ("_s",), "bytes": ("_bytes",), "h": ("_hours",), "ratio": ("_ratio",), "": ("",)}
    for _section, attribute in settings():
        assert attribute.metadata["help"]
        assert attribute.name.endswith(suffixes[attribute.metadata["unit"]])


def test_the_listing_is_toml_that_round_trips() -> None:
    config = load_config({}, {"AYDER_HTTP__CORS_ORIGINS": "https://a.example,*", "RF_HA_NODE_ID": "n-7"}, None)
    listing = [line for line in report.effective_settings(config) if not line.startswith("auth.tokens")]
    again = load_config({}, {}, "\n".join(listing))
    assert again == config
    assert tomllib.loads("\n".join(listing))["raft"]["node_id"] == "n-7"


def test_archive_keys_are_never_printed() -> None:
    keys = {"archive.secret_access_key": "hush", "archive.encryption_key": "7" * 64}
    listing = "\n".join(report.effective_settings(load_config(keys, {}, None)))
    assert "# archive.encryption_key is set and not shown  # flag" in listing and "hush" not in listing and "7777" not in listing
    for url in ("s3://", "file://host/x", "/mnt/x", "s3://user@bucket/x", "ftp://x/y"):
        with pytest.raises(ConfigError, match=r"archive\.url: must be s3://BUCKET/PREFIX or file:///DIRECTORY"):
            load_config({"archive.url": url}, {}, None)
    with pytest.raises(ConfigError) as caught:
        load_config({"archive.encryption_key": "a secret", "archive.endpoint": "example.com"}, {}, None)
    assert "a secret" not in str(caught.value) and "archive.endpoint: must be http://HOST[:PORT]" in str(caught.value)
