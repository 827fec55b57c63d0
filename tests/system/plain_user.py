"""Run the README's commands as a new user does: ``python -m tests.system.plain_user archive|sdist``. ``make soak`` calls this.

The user is not root, has no git, compiler or Node.js, and may open 256 files, as on a Mac. The source has no ``.git``, and its
path contains a space. An archive has only the committed changes.
"""

import argparse
import os
import pwd
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support import examples
from tests.support.ports import free_ports
from tests.support.releases import ROOT
from tests.support.waiting import HANG_S, wait_for
from tests.system.docs import pages

MISSING_PROGRAMS = re.compile(r"(.*-)?(cc|gcc|g\+\+|c\+\+|clang|c89|c99)(-.*)?|git(-.*)?|node|nodejs|npm|npx|go|rustc|cargo")
INHERITED_VARIABLES = re.compile(r"LANG|LC_\w+|PIP_\w+|UV_\w+|SSL_CERT_\w+|\w+_proxy", re.IGNORECASE)
"""The variables that an installer may need to reach its index."""
INSTALLATION_S = 900


class User:
    """A user with the source in their home directory. If this process is root's, the user is ``nobody``."""

    def __init__(self, home):
        self.home = home
        self.source = home / "my projects" / "ayder"
        self._environment = {name: value for name, value in os.environ.items() if INHERITED_VARIABLES.fullmatch(name)}
        self._environment |= {"HOME": str(home), "PATH": str(link_programs(home / "bin")), "TEST_EARLY_FAILURES": "1"}
        self._identity = {}
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            self._identity = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            os.chown(home, nobody.pw_uid, nobody.pw_gid)

    def unpack(self, tarball):
        subprocess.run(["mkdir", "-p", self.source], check=True, **self._identity)
        self.run(f"tar -x --strip-components 1 -f '{tarball}'")

    def start(self, script, **options):
        command = ["sh", "-e", "-c", f"ulimit -S -n 256\n{script}"]
        return subprocess.Popen(command, cwd=self.source, env=self._environment, text=True, **self._identity, **options)

    def run(self, script, **options):
        with self.start(script, **options) as process:
            output, _ = process.communicate()
        assert process.returncode == 0, f"{script} exited with {process.returncode}"
        return output


def link_programs(directory):
    """Fill a directory with links to the system's programs, except those that the user lacks."""
    directory.mkdir()
    programs = {path.name: path for folder in ("/bin", "/usr/bin") for path in Path(folder).iterdir()}
    for name, path in programs.items():
        if not MISSING_PROGRAMS.fullmatch(name):
            (directory / name).symlink_to(path)
    return directory


def pack(kind, directory):
    if kind == "archive":
        command = ["git", "archive", "--prefix=ayder/", "--output", directory / "ayder.tar.gz", "HEAD"]
    else:
        command = [sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-d", directory]
    subprocess.run(command, cwd=ROOT, check=True)
    (tarball,) = directory.glob("*.tar.gz")
    return tarball


def try_the_examples(user, url):
    """Follow the README's section "Try it"."""
    section = (user.source / "README.md").read_text().partition("\n## Try it\n")[2].partition("\n## ")[0]
    blocks = list(pages.examples(section))
    assert blocks
    for block in blocks:
        output = user.run(block.code.replace("http://127.0.0.1:1109", url), stdout=subprocess.PIPE)
        assert examples.output_fits(block, output), output
    user.run(f"for script in examples/0[1-6]-*.sh; do URL={url} sh $script >/dev/null; done")


def serve(user):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    log = user.home / "serve.log"
    with log.open("w") as output, user.start(f"exec make serve BIND={address}", stdout=output, stderr=output) as make:
        try:
            wait_for(lambda: "token: dev" in log.read_text() or make.poll() is not None, log.read_text, INSTALLATION_S)
            assert make.poll() is None, log.read_text()
            try_the_examples(user, f"http://{address}")
        finally:
            make.terminate()  # make passes the signal on to the node
            make.wait(HANG_S)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.system.plain_user")
    parser.add_argument("kind", choices=["archive", "sdist"])
    kind = parser.parse_args().kind
    with tempfile.TemporaryDirectory(prefix="ayder-") as home:
        user = User(Path(home))
        user.unpack(pack(kind, user.home))
        serve(user)
        user.run("make dist")
        user.run("make test")


if __name__ == "__main__":
    main()
