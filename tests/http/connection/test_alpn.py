"""Which protocol ``ayder serve`` chooses in a TLS handshake."""

import ssl

import pytest
import trio
import trustme

from ayder.config.settings import HttpConfig
from tests.http.sockets import connect, serving
from tests.http.toy import Toy
from tests.support.http2 import connected
from tests.support.waiting import HANG_S

PATIENT = {"head_timeout_ms": HANG_S * 1000, "write_stall_timeout_ms": HANG_S * 1000}


@pytest.mark.parametrize(
    ("settings", "offered", "chosen"),
    [
        ({}, ["h2", "http/1.1"], "http/1.1"),
        ({}, ["h2"], "h2"),
        ({"prefer_http2": True}, ["http/1.1", "h2"], "h2"),
        ({"prefer_http2": True}, ["http/1.1"], "http/1.1"),
        ({"workers": 1}, ["h2"], None),
    ],
)
async def test_http2_is_chosen_if_it_is_preferred_or_the_only_offer(tmp_path, settings, offered, chosen):
    authority = trustme.CA()
    path = str(tmp_path / "node.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(context)
    context.set_alpn_protocols(offered)
    async with (
        serving(Toy(), tls_certificate=path, tls_key=path, **PATIENT, **settings) as server,
        trio.SSLStream(await connect(server), context, server_hostname="127.0.0.1", https_compatible=True) as stream,
    ):
        await stream.do_handshake()
        assert stream.selected_alpn_protocol() == chosen
        if chosen == "h2":
            async with connected(stream) as client:
                assert (await client.call("GET", "/large")).body == b"x" * 1_000_000


def test_http2_cannot_be_preferred_with_frontend_processes():
    with pytest.raises(ValueError, match="workers = 0"):
        HttpConfig(prefer_http2=True, workers=1)
