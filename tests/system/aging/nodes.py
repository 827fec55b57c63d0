"""The nodes of one run: a standalone node or a cluster of three, in this process, with real files and sockets."""

import itertools
import math
import shutil

from tests.support.in_process_cluster import Cluster, node_names, peer_ports
from tests.support.stored_bytes import revealed
from tests.system.aging.node_warnings import NODE_DOWN

ENTRY = "n1"
"""The node that the client connects to. It is only ever down briefly."""


class Nodes(Cluster):
    patience_s = math.inf
    poll_interval_s = 0.05
    waits_until_ready = True
    settles_fully = True

    def __init__(self, nursery, directory, count, warnings):
        super().__init__(directory / "data", peer_ports(node_names(count)), nursery=nursery)
        self.directory = directory
        self._incarnations = itertools.count(1)
        self.warnings = warnings
        warnings.begin(NODE_DOWN)

    async def start(self, name):
        await super().start(name)
        if len(self.running) == len(self.names):
            self.warnings.end(NODE_DOWN)

    async def stop(self, name, **options):
        self.warnings.begin(NODE_DOWN)
        await super().stop(name, **options)

    @property
    def is_cluster(self):
        return len(self.names) > 1

    @property
    def url(self):
        return f"http://127.0.0.1:{self.http_port(ENTRY)}"

    @property
    def leader_url(self):
        return f"http://127.0.0.1:{self.http_port(self.leader_name)}"

    def lose_disk(self, name):
        shutil.rmtree(self.data_dir(name))

    def next_incarnation(self):
        return next(self._incarnations)

    def files_containing(self, markers):
        """Return the (marker, path) pairs for each of the byte strings that is in a file of any node."""
        found = []
        for path in self.disks.rglob("*"):
            try:
                content = revealed(path.read_bytes())
            except (FileNotFoundError, IsADirectoryError):
                continue
            found += [(marker, path) for marker in markers if marker in content]
        return found
