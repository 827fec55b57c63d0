"""Run a real nginx with ``deploy/nginx.conf``."""

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.waiting import wait_for
from tests.system.deploy_files import DEPLOY, run

NGINX = shutil.which("nginx") or ""
NAME = "events.example.com"
TOKEN = "a-token-behind-nginx"


def adapted(folder: Path, node_port: int, port: int) -> str:
    """Return the file adapted as an operator would adapt it, with local names, paths and ports."""
    text = (DEPLOY / "nginx.conf").read_text()
    for before, after in (
        ("127.0.0.1:1109;", f"127.0.0.1:{node_port};"),
        ("listen 443 ", f"listen 127.0.0.1:{port} "),
        ("/etc/nginx/", f"{folder}/"),
    ):
        assert before in text, before
        text = text.replace(before, after)
    return text


@contextmanager
def running_nginx(folder: Path, servers: str, port: int, limits: str = "events {}") -> Iterator[None]:
    """Run nginx with these servers for the duration of the block, which starts once nginx is listening."""
    scratch = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    user = "user root root;\n" if os.geteuid() == 0 else ""
    config = folder / "nginx.conf"
    config.write_text(f"{user}pid {folder}/pid;\n{limits}\nhttp {{\naccess_log off;\n{scratch}\n{servers}\n}}\n")
    command = [NGINX, "-p", str(folder), "-e", "stderr", "-c", str(config), "-g", "daemon off;"]

    def is_listening() -> bool:
        assert process.poll() is None, "nginx has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(command) as process:
        try:
            wait_for(is_listening, "nginx does not listen")
            yield
        finally:
            process.terminate()


def make_certificate(folder: Path) -> Path:
    """A certificate for ``NAME``, with its key in the same directory."""
    certificate = folder / f"{NAME}.pem"
    made = run(
        "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", f"/CN={NAME}",
        "-addext", f"subjectAltName=DNS:{NAME}", "-keyout", str(folder / f"{NAME}.key"), "-out", str(certificate),
    )  # fmt: skip
    assert made.returncode == 0, made.stderr
    return certificate
