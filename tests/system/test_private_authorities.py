"""Every TLS client accepts a CA as ``openssl req -x509`` makes it, which the default context rejects from Python 3.13 on.

They also accept an intermediate CA without its root, which the default context rejects before Python 3.13.
"""

import datetime
import http.server
import ssl
import threading
from functools import partial

import anyio
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from ayder.cli.remote import direct
from ayder.client import AsyncClient, Client, Unavailable
from ayder.http.upstream import trust

pytestmark = [pytest.mark.slow, pytest.mark.all_cases]


class Responder(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(b"{}")

    def log_message(self, *_arguments):
        pass


def certificate(name, key, issuer_key, extension, issuer_name="authority"):
    """Return a certificate in PEM, without the key usage and the key identifiers that RFC 5280 requires."""
    subject, issuer = (x509.Name.from_rfc4514_string(f"CN={one}") for one in (name, issuer_name))
    validity = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC), datetime.datetime(2120, 1, 1, tzinfo=datetime.UTC)
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), *validity)
    return (
        builder.add_extension(extension, critical=False)
        .sign(issuer_key, hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )


@pytest.fixture(autouse=True)
def strict_by_default(monkeypatch):
    """Give every version the stricter of the defaults of Python 3.11 and 3.13."""
    create = ssl.create_default_context

    def create_strict(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)
    monkeypatch.setattr(ssl, "_create_default_https_context", create_strict)


@pytest.fixture(params=["root", "intermediate"])
def server(request, tmp_path):
    """The URL of a server and the file of its CA."""
    root_key, ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(3))
    issuer_key, issuer_name = (ca_key, "authority") if request.param == "root" else (root_key, "root")
    (tmp_path / "ca.pem").write_bytes(
        certificate("authority", ca_key, issuer_key, x509.BasicConstraints(True, None), issuer_name)
    )
    own = certificate("node", key, ca_key, x509.SubjectAlternativeName([x509.DNSName("localhost")]))
    own += key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "node.pem").write_bytes(own)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "node.pem")
    with http.server.HTTPServer(("127.0.0.1", 0), Responder) as listener:
        listener.socket = context.wrap_socket(listener.socket, server_side=True)
        thread = threading.Thread(target=listener.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield f"https://localhost:{listener.server_address[1]}", str(tmp_path / "ca.pem")
        listener.shutdown()
        thread.join()


def blocking(url, verify):
    with Client(url, verify=verify) as client:
        return client.api("GET", "/").status


def asynchronous(url, verify):
    async def main():
        async with AsyncClient(url, verify=verify) as client:
            return (await client.api("GET", "/")).status

    return anyio.run(main)


@pytest.mark.parametrize("get", [blocking, asynchronous])
def test_a_client_that_is_given_the_file(get, server):
    assert get(*server) == 200


@pytest.mark.parametrize(
    "get",
    [partial(blocking, verify=True), partial(asynchronous, verify=True), lambda url: direct.get(url, "/", timeout_s=60)[0]],
    ids=["blocking", "async", "ayder status"],
)
def test_a_client_that_finds_the_file_in_the_environment(get, server, monkeypatch):
    url, ca_file = server
    monkeypatch.setenv("SSL_CERT_FILE", ca_file)
    assert get(url) == 200


def test_forwarding_and_webhooks(server):
    url, ca_file = server
    assert blocking(url, trust.client_context(ca_file)) == 200


@pytest.mark.parametrize("get", [blocking, asynchronous])
def test_a_context_of_the_user_stays_strict(get, server):
    url, ca_file = server
    with pytest.raises(Unavailable, match="certificate verify failed"):
        get(url, ssl.create_default_context(cafile=ca_file))


@pytest.mark.parametrize("get", [blocking, asynchronous])
def test_the_name_is_still_checked(get, server):
    url, ca_file = server
    with pytest.raises(Unavailable, match="mismatch"):
        get(url.replace("localhost", "127.0.0.1"), ca_file)
