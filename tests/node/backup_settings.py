"""Settings for the nodes that restore a backup."""

from __future__ import annotations

from tests.support.lives import SETTINGS
from tests.support.three_nodes import NAMES

SMALL = {**SETTINGS, "cluster__name": "fresh"}
TOML = "".join(
    f'[[cluster.nodes]]\nid = "{name}"\nhost = "127.0.0.1"\nraft_port = {port}\n'
    for port, name in zip((1, 3, 5), NAMES, strict=True)
)
