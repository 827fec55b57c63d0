"""A cluster whose nodes run under hypercorn, with TLS for clients and peers."""

import sys
from functools import partial

import attrs
import trustme

from tests.support.ports import free_ports
from tests.support.server import Server, by_hypercorn_alone, hypercorn_environment
from tests.system.cluster.local import Cluster

HYPERCORN = "import sys\nfrom hypercorn.__main__ import main\nsys.exit(main(sys.argv[1:]))\n"
"""What the ``hypercorn`` command runs, in a form that the fork server accepts."""


class HypercornCluster(Cluster):
    """Each node advertises its port in ``tls_ports``. The methods of ``Cluster`` use a second port, without TLS."""

    def __init__(self, directory, size=3, *, prelude=""):
        """Each node runs the code ``prelude`` before it starts."""
        super().__init__(directory, size, tls=True)
        self._prelude = prelude
        self.forwards = True
        self.tls_ports = dict(zip(self.names, free_ports(size), strict=True))
        self.authority = directory / "https-ca.pem"
        self._certificate = directory / "https.pem"
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.authority)
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(self._certificate)

    def advertised_url(self, name):
        return f"https://127.0.0.1:{self.tls_ports[name]}"

    def faults(self):
        """Return a kill, a stop and a freeze, each with the method that undoes it. All take a node's name."""
        return [(self.kill, self.start), (self.stop, self.start), (self.pause, self.resume)]

    def _server(self, name):
        command = partial(self._hypercorn_command, name)
        launch = attrs.evolve(by_hypercorn_alone, command=command, environment=partial(self._environment, name))
        return Server(self._directory / name, launch, raft__node_id=name)

    def _hypercorn_command(self, name, _data, _settings):
        flags = ["--worker-class", "trio", "--workers", "0"]
        flags += ["--certfile", str(self._certificate), "--keyfile", str(self._certificate)]
        flags += ["--bind", f"127.0.0.1:{self.tls_ports[name]}", "--insecure-bind", f"127.0.0.1:{self.client_ports[name]}"]
        return [sys.executable, "-c", self._prelude + HYPERCORN, *flags, "ayder.http.asgi:app"]

    def _environment(self, name, data, _settings):
        files = {"AYDER_CONFIG": str(self._directory / name / "ayder.toml"), "SSL_CERT_FILE": str(self.authority)}
        return hypercorn_environment(data, {"raft.node_id": name}) | files
