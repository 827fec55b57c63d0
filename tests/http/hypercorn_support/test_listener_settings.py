"""Under hypercorn, each of the node's settings for the listener takes effect or is refused.

``system/docs/test_cluster_life.py`` runs a TLS cluster under hypercorn, and rotates its certificates.
"""

import ssl

import hypercorn.trio.run
import pytest
import trio
import trustme
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config as Options

from ayder.config.loading import ConfigError, load_config
from ayder.http import asgi
from ayder.http.hypercorn_support.listener_settings import CONNECTION_LIMITS, apply_settings, refuse_settings
from tests.support.waiting import HANG_S

TLS = {"tls_certificate": "/a.pem", "tls_key": "/a-key.pem"}
SAME_TLS = {"certfile": "/a.pem", "keyfile": "/./a-key.pem"}


def configured(settings):
    return load_config({f"http.{name}": str(value) for name, value in settings.items()}, {}, None, bind_known=False, cpus=8)


def applied(settings, options, *, is_inside_middleware=False):
    options = Options.from_mapping({"bind": "127.0.0.1:1109"} | options)
    apply_settings(configured(settings), options, None, is_inside_middleware=is_inside_middleware)
    return options


@pytest.mark.parametrize(
    ("settings", "options", "refused"),
    [
        ({"host": "127.0.0.1"}, {"bind": "0.0.0.0:1109"}, "http.host: .* --bind 127.0.0.1:1109"),
        ({"port": 1110}, {}, "http.port: .* --bind 127.0.0.1:1110"),
        ({"host": "::1", "port": 1110}, {"bind": ["[::1]:1109", "127.0.0.1:1110"]}, r"--bind \[::1\]:1110"),
        ({"port": 1109}, {"bind": "unix:/a:1109"}, "http.port"),
        ({"port": 1110}, {"insecure_bind": "127.0.0.1:1110"}, "http.port"),
        (TLS, SAME_TLS | {"certfile": "/b.pem"}, "http.tls_certificate"),
        (TLS, {"keyfile": "/b.pem"}, "http.tls_key"),
        ({"prefer_http2": "true"}, {"alpn_protocols": ["http/1.1"]}, "http.prefer_http2"),
        ({"workers": 2}, {}, "http.workers"),
    ],
)
def test_a_setting_that_cannot_apply_is_refused(settings, options, refused):
    with pytest.raises(ConfigError, match=refused):
        applied(settings, options)


@pytest.mark.parametrize(
    ("settings", "options", "has_tls", "protocol"),
    [
        ({}, {"bind": "unix:/a"}, False, "h2"),
        ({"workers": "auto", "port": 0, "max_connections": 5}, {}, False, "h2"),
        ({"host": "*", "port": 1109}, {"bind": "[::]:1109"}, False, "h2"),
        ({}, SAME_TLS, True, "h2"),
        (TLS, SAME_TLS, True, "h2"),
        ({"prefer_http2": "false"}, SAME_TLS, True, "http/1.1"),
        (TLS, {}, True, "http/1.1"),
        (TLS | {"prefer_http2": "true"}, {}, True, "h2"),
        (TLS, {"alpn_protocols": ["h2"]}, True, "h2"),
    ],
)
def test_the_other_settings_apply(settings, options, has_tls, protocol):
    options = applied(settings, options)
    assert (options.ssl_enabled, options.alpn_protocols[0]) == (has_tls, protocol)


@pytest.mark.parametrize("name", CONNECTION_LIMITS)
def test_connection_limits_are_refused_inside_middleware(name):
    value = 2 * getattr(configured({}).http, name)
    with pytest.raises(ConfigError, match=f"http.{name}:"):
        applied({name: value}, {}, is_inside_middleware=True)


def test_another_asgi_server_cannot_be_given_a_certificate():
    with pytest.raises(ConfigError, match=r"http\.tls_certificate"):
        refuse_settings(configured(TLS))


@pytest.mark.slow
@pytest.mark.real_time("hypercorn accepts the clients")
@pytest.mark.parametrize("is_bound", [True, False], ids=["the command", "a program"])
@pytest.mark.parametrize("is_inside_middleware", [False, True])
async def test_the_certificate_is_served_and_reloaded(is_bound, is_inside_middleware, tmp_path, monkeypatch):
    authority, trusting, pem = trustme.CA(), ssl.create_default_context(), tmp_path / "https.pem"
    authority.configure_trust(trusting)
    authority.issue_cert("127.0.0.1", common_name="first").private_key_and_cert_chain_pem.write_to_path(pem)
    for name, value in {"HTTP__TLS_CERTIFICATE": pem, "HTTP__TLS_KEY": pem, "STORAGE__DATA_DIR": tmp_path / "data"}.items():
        monkeypatch.setenv(f"AYDER_{name}", str(value))
    monkeypatch.setattr(asgi, "set_up_logging", lambda _config: None)
    monkeypatch.setattr("ayder.http.reload.POLL_INTERVAL_S", 0.05)
    options = Options.from_mapping(bind="127.0.0.1:0", errorlog=None)
    sockets = options.create_sockets() if is_bound else None
    if is_bound:
        sockets.insecure_sockets[0].listen()
    launch, stop = asgi.AsgiLaunch(asgi._open_real_node), trio.Event()

    async def middleware(*arguments):
        await launch(*arguments)

    async def serve(task_status):
        app = ASGIWrapper(middleware if is_inside_middleware else launch)
        await hypercorn.trio.run.worker_serve(app, options, sockets=sockets, shutdown_trigger=stop.wait, task_status=task_status)

    async def name_seen(port):
        async with await trio.open_ssl_over_tcp_stream("127.0.0.1", port, ssl_context=trusting, https_compatible=True) as stream:
            await stream.send_all(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n")
            assert b" 200 " in await stream.receive_some()
            return dict(pair for part in stream.getpeercert()["subject"] for pair in part)["commonName"]

    async with trio.open_nursery() as nursery:
        (url,) = await nursery.start(serve)
        port = int(url.rpartition(":")[2])
        assert await name_seen(port) == "first"
        authority.issue_cert("127.0.0.1", common_name="second").private_key_and_cert_chain_pem.write_to_path(pem)
        with trio.fail_after(HANG_S):
            while await name_seen(port) != "second":
                await trio.sleep(0.05)
        stop.set()
