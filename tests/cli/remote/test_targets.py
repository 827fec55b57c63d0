"""Choosing the node and token, and rendering requests as curl commands."""

from __future__ import annotations

import http.server
import os
import ssl
import stat
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from ayder.cli.exit_codes import UsageError
from ayder.cli.remote.targets import Target, find_target, server_urls
from ayder.cli.requests import Call, as_curl, json_call, path_of
from tests.cli.conftest import Cli


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path / "config" / "ayder" / "contexts.json"


def test_the_default_target_is_the_local_node(config: Path) -> None:
    assert find_target(None, None, None) == Target(("http://127.0.0.1:1109",), "dev")


@pytest.mark.parametrize(("url", "token"), [("127.0.0.2", "dev"), ("[::1]:1", "dev"), ("127.example.com", ""), ("[::1],b", "")])
def test_the_token_dev_is_the_default_only_on_loopback(config: Path, url: str, token: str) -> None:
    assert find_target(url, None, None).token == token


def test_a_contexts_token_is_used_only_with_its_url(cli: Cli, config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    result = cli("context", "set", "prod", "-s", "https://a.example,b.example:1", "--token-file", "-", stdin=b"secret\n")
    assert result.code == 0 and "secret" not in result.err
    assert stat.S_IMODE(config.stat().st_mode) == 0o600
    prod = Target(("https://a.example", "http://b.example:1"), "secret")
    assert find_target(None, None, None) == prod
    assert find_target("https://other.example", None, None) == Target(("https://other.example",), "")
    monkeypatch.setenv("AYDER_URL", "https://third.example")
    assert find_target(None, None, None) == Target(("https://third.example",), "")
    assert find_target(None, "prod", None) == prod
    assert "secret" not in cli("context", "ls").out.decode() + cli("topic", "ls", "--context", "prod", "--curl").out.decode()


def test_contexts_can_be_updated_and_deleted(cli: Cli, config: Path, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("t1\n")
    cli("context", "set", "a", "-s", "a.example", "--token-file", str(tmp_path / "token"))
    cli("context", "set", "b", "-s", "b.example")
    assert find_target(None, None, None) == Target(("http://a.example",), "t1")
    assert cli("context", "use", "b").code == 0
    assert [line[:3] for line in cli("context", "ls").lines] == ["  a", "* b"]
    cli("context", "set", "a", "-s", "new.example")  # A new URL clears the token.
    assert find_target(None, "a", None) == Target(("http://new.example",), "")
    assert cli("context", "rm", "b").code == 0
    assert find_target(None, None, None).urls == ("http://127.0.0.1:1109",)
    config.write_text("[]")
    assert cli("context", "ls").code == 2


def test_the_token_from_the_environment(config: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("AYDER_TOKEN", "mine")
    assert find_target(None, None, None).token == "mine"
    (tmp_path / "token").write_text("file's")
    assert find_target(None, None, str(tmp_path / "token")).token == "file's"


@pytest.mark.parametrize("text", ["", ",", "ftp://a", "http://", "http://a?x=1", "http://user:secret@a", "http://a:x"])
def test_invalid_urls_are_rejected(text: str) -> None:
    with pytest.raises(UsageError) as caught:
        server_urls(text)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("call", "command"),
    [
        (Call("GET", path_of("kv", "a", b"b/\xff")), "http://n/kv/a/b%2F%FF"),
        (Call("GET", "/x", {"limit": 5, "after": None, "key": "a b&c"}), "'http://n/x?limit=5&key=a%20b%26c'"),
        (json_call("POST", "/x", {"a": "é"}), "-H 'Content-Type: application/json' http://n/x --data-raw '{\"a\":\"é\"}'"),
        (Call("DELETE", "/x"), "-X DELETE http://n/x"),
        (Call("PUT", "/x", body=b""), "-X PUT http://n/x --data-raw ''"),
    ],
)
def test_requests_as_curl_commands(call: Call, command: str) -> None:
    head = 'curl -sS -L --location-trusted -H "Authorization: Bearer $AYDER_TOKEN" '
    assert as_curl(call, "http://n", may_use_dev=False) == head + command


def test_unprintable_bytes_are_escaped_in_octal() -> None:
    assert as_curl(Call("POST", "/x", body=b"\0\xff"), "http://n", may_use_dev=True).startswith(r"printf '\000\377' | curl ")


# ---- TLS ----


class _Topics(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = b'{"ok":true,"topics":[{"topic":"safe"}],"next_after":null}'
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging."""


@pytest.fixture
def https(tmp_path: Path) -> Iterator[str]:
    """A server whose certificate is signed by ``ca.pem``."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Topics) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield f"https://127.0.0.1:{server.server_address[1]}"
        server.shutdown()
        thread.join()


@pytest.mark.slow
def test_certificates_are_verified(cli: Cli, https: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unknown = cli("topic", "ls", "-s", https)
    assert unknown.code == 4 and "certificate verify failed" in unknown.err and "set SSL_CERT_FILE to" in unknown.err
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    assert cli("topic", "ls", "-s", https).lines == ["safe"]
    port = https.rpartition(":")[2]
    assert cli("topic", "ls", "-s", f"https://localhost:{port}", "--timeout", "500ms").code == 4, "another name"
    assert os.environ["SSL_CERT_FILE"]
