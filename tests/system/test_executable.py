"""Build the single executable, and use it in a root directory that has only the C library and a shell.

``AYDER_EXECUTABLE`` names one that is already built.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from ayder.client import Client, testing
from ayder.runtime.executable import FORWARDING_S
from tests.support.ports import free_ports
from tests.support.waiting import HANG_S, wait_for

ROOT = Path(__file__).parents[2]
C_LIBRARY = ("libc.so.6", "libm.so.6", "libdl.so.2", "libpthread.so.0", "librt.so.1", "libutil.so.1", "libresolv.so.2")
ENTER = 'root=$1; shift; mount --rbind /dev "$root/dev" && mount -t proc proc "$root/proc" && exec chroot "$root" "$@"'
PROTO = 'syntax = "proto3"; import "google/protobuf/timestamp.proto"; message Seen { google.protobuf.Timestamp at = 1; }'

pytestmark = [pytest.mark.soak, pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for chroot")]


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    if given := os.environ.get("AYDER_EXECUTABLE"):
        return Path(given)
    directory = tmp_path_factory.mktemp("dist")
    subprocess.run(["release/executable/build", sys.executable, directory], cwd=ROOT, check=True)
    return directory / "ayder"


class BareRoot:
    def __init__(self, path, executable):
        self.path = path
        self.variables = {"PATH": "/bin:/usr/bin:/usr/sbin"}
        for name in ("bin", "dev", "proc", "tmp"):
            (path / name).mkdir()
        for program in (executable, Path("/bin/sh")):
            shutil.copy(program, path / "bin")
            self._copy_libraries(program)

    def _copy_libraries(self, program):
        listing = subprocess.run(["ldd", program], capture_output=True, text=True, check=True).stdout
        libraries = [Path(found) for found in re.findall(r"(/\S+) \(0x", listing)]
        (libc,) = [library for library in libraries if library.name == "libc.so.6"]
        for library in {*libraries, *map(libc.with_name, C_LIBRARY)}:
            copy = self.path / library.relative_to("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, copy)

    def _command(self, arguments):
        return ["unshare", "--mount", "sh", "-c", ENTER, "sh", self.path, "/bin/ayder", *arguments]

    def run(self, *arguments, status=0):
        done = subprocess.run(self._command(arguments), env=self.variables, capture_output=True, text=True, timeout=HANG_S)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stderr if status else done.stdout

    @contextmanager
    def started(self, *arguments):
        """Yield the launcher's process, which leads a process group as it does in a terminal."""
        command = self._command(arguments)
        with subprocess.Popen(command, env=self.variables, stdout=subprocess.PIPE, text=True, process_group=0) as launcher:
            try:
                yield launcher
            finally:
                launcher.kill()

    @contextmanager
    def serving(self, *flags):
        with self.started("serve", "--bind", "127.0.0.1:0", "--data", "/data", *flags) as launcher:
            self.variables["AYDER_URL"] = launcher.stdout.readline().split()[-1]
            yield launcher

    def client(self):
        return Client(self.variables["AYDER_URL"], token="dev")

    def processes(self):
        found = []
        for root in Path("/proc").glob("[0-9]*/root"):
            with suppress(OSError):
                if root.samefile(self.path):
                    found.append(int(root.parent.name))
        return found

    def temporary_files(self):
        return list((self.path / "tmp").iterdir())


def children_of(pid):
    return [int(child) for task in Path(f"/proc/{pid}/task").iterdir() for child in (task / "children").read_text().split()]


def has_loaded_python(pid):
    try:
        return "libpython" in Path(f"/proc/{pid}/maps").read_text()
    except OSError:  # one of the commands that prepare the root has exited
        return False


@pytest.fixture
def root(built, tmp_path):
    root = BareRoot(tmp_path, built)
    yield root
    wait_for(lambda: not root.processes(), "a process outlived its launcher")


def test_the_node_commands_console_and_manual_work(root):
    with root.serving() as launcher:
        root.run("produce", "greetings", "grüß dich")
        assert root.run("consume", "greetings") == "grüß dich\n"
        assert "<title>" in root.run("api", "GET", "/console/")
        assert "export function subscribe(" in root.run("api", "GET", "/subscribe.js")
        assert root.run("docs", "kv-store") == (ROOT / "docs" / "guides" / "kv-store.md").read_text()
        assert root.run("docs", "0.1.0") == (ROOT / "changelogs" / "0.1.0.md").read_text()
        assert "does not include SQL" in root.run("sql", "SELECT 1", status=1)

        launcher.terminate()
        assert launcher.wait(HANG_S) == 0
    assert root.temporary_files() == []


def test_protobuf_avro_and_time_zones_work(root):
    with root.serving(), root.client() as client:
        client.api("PUT", "/schemas/seen", {"type": "proto", "schema": PROTO})
        avro = {"type": "record", "name": "Fare", "fields": [{"name": "cents", "type": "long"}]}
        client.api("PUT", "/schemas/fare", {"type": "avro", "schema": json.dumps(avro)})
        client.topic("fares").send(b"\x04")
        client.api("PUT", "/broker/topics/fares/schema", {"name": "fare", "encoding": "binary"})
        assert client.api("POST", "/broker/query", {"query": "fares"}).json()["rows"] == [{"cents": 2}]
        root.run("schedule", "put", "morning", "reports", "sales", "--cron", "0 9 * * *", "--time-zone", "Asia/Tokyo")


def test_the_manuals_directory_outlives_the_command(root):
    root.variables["HOME"] = "/home"
    for _ in range(2):
        directory = root.path / root.run("docs", "--directory").strip().lstrip("/")
        assert (directory / "examples" / "node" / "worker.mjs").is_file()


@pytest.mark.parametrize("is_replaced", [True, False])
def test_a_node_keeps_working_after_its_file_is_replaced_or_deleted(root, is_replaced):
    """The node imports its Avro codec only when it is first needed, and restarts a frontend that exits."""
    avro = {"type": "record", "name": "Fare", "fields": [{"name": "cents", "type": "long"}]}
    with root.serving("--workers", "1") as launcher, root.client() as client:
        (node,) = children_of(launcher.pid)
        (frontend,) = wait_for(lambda: children_of(node), "no frontend")
        (root.path / "bin/ayder").unlink()
        if is_replaced:
            (root.path / "bin/ayder").write_text("#!/bin/sh\necho >/started\n")
            (root.path / "bin/ayder").chmod(0o755)
        os.kill(frontend, signal.SIGKILL)

        wait_for(lambda: "frontends" in str(client.api("GET", "/ready").json()["warnings"]), "no warning")
        client.api("PUT", "/schemas/fare", {"type": "avro", "schema": json.dumps(avro)})
        assert not (root.path / "started").exists()


def test_a_test_node_can_be_frozen(built, monkeypatch):
    monkeypatch.setattr(testing, "_server", lambda: ([built], {}))
    with testing.running_node() as node:
        node.freeze()
        with pytest.raises(TimeoutError):
            urlopen(f"{node.url}/health", timeout=2)
        node.thaw()
        node.wait_ready()
        node.stop()
        assert "Traceback" not in node.log


def test_the_archive_restores_a_node(root):
    root.variables["AYDER_ARCHIVE__ENCRYPTION_KEY"] = "0123456789abcdef" * 4
    (root.path / "archive").mkdir()
    with root.serving("--set", "archive.url=file:///archive") as launcher, root.client() as client:
        client.topic("greetings").send("hello")
        wait_for(lambda: "\nayder_archive_lag_entries 0" in client.api("GET", "/metrics").body.decode(), "no upload")
        launcher.terminate()
        assert launcher.wait(HANG_S) == 0

    shutil.rmtree(root.path / "data")
    root.run("restore", "file:///archive", "--data", "/data", "--new-cluster")
    with root.serving():
        assert root.run("consume", "greetings") == "hello\n"


def test_killing_the_launcher_ends_the_node_and_its_frontends_and_restarts_leave_no_files(root):
    for number in range(3):
        with root.serving("--workers", "2") as launcher, root.client() as client:
            assert client.topic("t").send("x", partition=0).offset == number
            assert len(root.processes()) == 4
            assert len(root.temporary_files()) == 1
            launcher.kill()
        wait_for(lambda: not root.processes(), "a process outlived its launcher")


def test_a_launcher_that_is_killed_while_python_starts_leaves_no_node(root):
    with root.started("serve", "--bind", "127.0.0.1:0", "--data", "/data") as launcher:
        # Just after the fork, the child is still in PyInstaller's code, and waits for the launcher without a time limit.
        wait_for(lambda: any(map(has_loaded_python, children_of(launcher.pid))), "the launcher has not started Python")
        launcher.kill()
        assert launcher.stdout.read() == ""


DIE_AFTER_FORK = """
#include <pthread.h>
#include <signal.h>
static void die(void) { raise(SIGKILL); }
__attribute__((constructor)) static void install(void) { pthread_atfork(0, die, 0); }
"""


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
@pytest.mark.xfail(strict=True, raises=subprocess.TimeoutExpired, reason="PyInstaller's child waits for its launcher for ever")
def test_a_launcher_that_is_killed_just_after_its_fork_leaves_no_process(built, tmp_path):
    """Once PyInstaller has fixed this, remove the exception from the installation page."""
    library = tmp_path / "die_after_fork.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, "-x", "c", "-"], input=DIE_AFTER_FORK, text=True, check=True)
    variables = {"LD_PRELOAD": f"./{library.name}", "TMPDIR": str(tmp_path)}
    with subprocess.Popen([built, "--version"], cwd=tmp_path, env=variables, stdout=subprocess.PIPE, process_group=0) as launcher:
        try:
            assert launcher.wait() == -signal.SIGKILL
            launcher.communicate(timeout=10)  # the child keeps the pipe open for as long as it lives
        finally:
            with suppress(ProcessLookupError):
                os.killpg(launcher.pid, signal.SIGKILL)


def test_a_local_cluster_runs_and_stops(root):
    port = free_ports(6)[0]
    with root.started("cluster", "--port", str(port), "--data", "/cluster") as launcher:
        with Client(f"http://127.0.0.1:{port}", token="dev", timeout=HANG_S) as client:
            assert client.topic("t").send("x").offset == 0
        os.killpg(launcher.pid, signal.SIGINT)
        assert launcher.wait(HANG_S) == 0
    assert root.temporary_files() == []


@pytest.mark.parametrize("library_path", [None, "/opt/lib"])
def test_other_programs_get_the_original_environment(root, library_path):
    if library_path:
        root.variables["LD_LIBRARY_PATH"] = library_path
    with root.serving():
        root.run("produce", "jobs", "x")
        exported = root.run("work", "jobs", "workers", "--count", "1", "--", "sh", "-c", "export -p; ayder --version")
    assert re.findall(r"LD_LIBRARY_PATH\w*=\W?([/\w]*)", exported) == ([library_path] if library_path else [])
    assert "_PYI" not in exported
    assert exported.splitlines()[-1].startswith("ayder ")


def test_one_signal_to_the_process_group_lets_a_job_finish(root):
    """The launcher gets the signal too, and forwards it. A second signal would stop the job's program."""
    program = "echo started; while [ ! -e /finish ]; do :; done; echo finished"
    with root.serving():
        root.run("produce", "jobs", "x")
        with root.started("work", "jobs", "workers", "--", "sh", "-c", program) as worker:
            assert worker.stdout.readline() == "started\n"
            os.killpg(worker.pid, signal.SIGTERM)
            with pytest.raises(subprocess.TimeoutExpired):
                worker.wait(8 * FORWARDING_S)
            (root.path / "finish").touch()
            assert worker.stdout.read() == "finished\n"


def test_the_systemd_unit_starts_this_file_and_hears_from_the_node(root):
    unit = root.run("systemd-unit")
    assert "\nExecStart=/bin/ayder serve " in unit
    assert "\nNotifyAccess=all\n" in unit

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        root.variables["NOTIFY_SOCKET"] = f"@ayder-test-{os.getpid()}"
        systemd.bind(f"\0ayder-test-{os.getpid()}")
        systemd.settimeout(HANG_S)
        with root.serving() as launcher:
            assert systemd.recv(100) == b"READY=1"
            launcher.send_signal(signal.SIGHUP)  # systemctl reload
            root.run("produce", "t", "x")
            launcher.terminate()
            assert launcher.wait(HANG_S) == 0


def test_it_carries_the_licence_notices(built, tmp_path):
    titles = re.findall(r"^={80}\n(\S+).*\n={80}$", BareRoot(tmp_path, built).run("docs", "notices"), re.MULTILINE)
    assert {"Python", "crc32c", "lmdb", "trio", "pyinstaller"} <= set(titles)
    assert any(title.startswith("libssl") for title in titles)
    assert not any(title.startswith("libreadline") for title in titles), "it is under the GPL"
