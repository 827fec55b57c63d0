"""A fresh certificate authority and node certificates for each test cluster. Certificates name the node ID."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import trustme

__all__ = ["write_certificates"]


def write_certificates(directory: Path, names: Iterable[str]) -> dict[str, dict[str, str]]:
    """Write the files, and return each node's ``tls_ca``, ``tls_certificate`` and ``tls_key`` cluster settings."""
    authority = trustme.CA()
    folder = directory / "tls"
    folder.mkdir(parents=True)
    authority.cert_pem.write_to_path(folder / "ca.pem")
    settings = {}
    for name in names:
        issued = authority.issue_cert(name)
        issued.private_key_pem.write_to_path(folder / f"{name}.key")
        for number, part in enumerate(issued.cert_chain_pems):
            part.write_to_path(folder / f"{name}.pem", append=number > 0)
        paths = {"tls_ca": "ca.pem", "tls_certificate": f"{name}.pem", "tls_key": f"{name}.key"}
        settings[name] = {setting: str(folder / file) for setting, file in paths.items()}
    return settings
