"""An ARM64 node, emulated by ``qemu-user``, opens a directory that an x86 node wrote.

It runs on Debian's ARM64 Python and the pinned ARM64 wheels. Both are unpacked into a temporary directory, so the test needs no
root and leaves the system's packages alone.
"""

import platform
import shutil
import subprocess
import sys

import pytest

from tests.support.releases import ROOT
from tests.support.server import Server
from tests.system.chaos.http_client import Blocking

pytestmark = [
    pytest.mark.soak,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="this is not an x86 machine"),
    pytest.mark.skipif(not shutil.which("qemu-aarch64"), reason="qemu-aarch64 is not installed"),
    pytest.mark.skipif(not shutil.which("apt-get"), reason="no ARM64 Python, because apt-get is not installed"),
]

WHEEL_PLATFORMS = ["manylinux2014_aarch64", *(f"manylinux_2_{minor}_aarch64" for minor in range(17, 29))]


def download_python(directory):
    """Return the package files of Python and its libraries. apt keeps all its state in ``directory``."""
    (directory / "lists" / "partial").mkdir(parents=True)
    (directory / "archives" / "partial").mkdir(parents=True)
    (directory / "status").touch()
    configuration = directory / "apt.conf"
    configuration.write_text(f"""
        #clear APT::Architectures;
        #clear APT::Update;  // its hooks maintain the system's caches
        APT::Architecture "arm64";
        APT::Architectures {{ "arm64"; }};
        APT::Install-Recommends "false";
        Dir::Cache "{directory}";
        Dir::State "{directory}";
        Dir::State::status "{directory}/status";
    """)
    apt = ["apt-get", "-qq", "--config-file", configuration]
    subprocess.run([*apt, "update"], check=False)  # an unrelated source may fail
    done = subprocess.run([*apt, "install", "--download-only", "python3", "libstdc++6"], capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"no ARM64 Python can be downloaded: {done.stderr.strip()}")
    return list(directory.glob("archives/*.deb"))


def install_wheels(python_version, directory):
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--require-hashes", "--only-binary", ":all:"]
    command += [f"--platform={name}" for name in WHEEL_PLATFORMS]
    command += ["--python-version", python_version, "--target", directory, "-r", ROOT / "constraints" / "runtime.txt"]
    subprocess.run(command, check=True)


@pytest.fixture
def arm64_python(tmp_path):
    """Provide the command of an ARM64 interpreter that can import this checkout."""
    system = tmp_path / "system"
    for package in download_python(tmp_path / "apt"):
        subprocess.run(["dpkg", "--extract", package, system], check=True)
    if not (system / "lib").exists():  # from Debian 13 on, the loader is in /usr/lib
        (system / "lib").symlink_to("usr/lib")
    python = (system / "usr/bin/python3").resolve()

    wheels = tmp_path / "wheels"
    install_wheels(python.name.removeprefix("python"), wheels)

    variables = ["-E", f"PYTHONPATH={ROOT}:{wheels}", "-U", "PYTHONDONTWRITEBYTECODE"]
    command = ["qemu-aarch64", "-L", str(system), *variables, str(python)]
    # This also compiles the modules, which under emulation could use up the time that a node has for its start.
    probe = "import os, ayder.http.serve; print(os.uname().machine)"
    assert subprocess.check_output([*command, "-c", probe], text=True) == "aarch64\n"
    return command


def store(server, values):
    """Store each value as a record, and under a KV key of the same name."""
    client = Blocking(server.port)
    for value in values:
        client.post("/broker/topics/t/produce?partition=0", value.encode())
        assert client.request("PUT", f"/kv/n/{value}", value.encode()).status == 200


def check_stored(server, values):
    client = Blocking(server.port)
    records = client.get("/broker/topics/t/0/records?offset=0&limit=100")["messages"]
    assert [record["value"] for record in records] == values
    for value in values:
        assert client.request("GET", f"/kv/n/{value}", headers={"accept": "application/octet-stream"}).body == value.encode()


def test_a_directory_moves_from_x86_to_arm64_and_back(arm64_python, tmp_path):
    values = [f"x86-{number}" for number in range(60)]
    # A frontend is a new process, which would start outside the emulator.
    with Server(tmp_path / "node", http__workers=0) as server:
        server.start()
        store(server, values[:50])
        Blocking(server.port).post("/admin/snapshot", b"")
        store(server, values[50:])
        server.kill()  # so that the next start has to replay the end of the log
        assert server.checkpoints

        server.start(command=[*arm64_python, "-m", "ayder"])
        check_stored(server, values)
        store(server, ["arm64"])
        assert server.terminate() == 0

        server.start()
        check_stored(server, [*values, "arm64"])
