"""Runs a proxy with an adapted copy of its file in ``deploy/``."""

import grp
import os
import pwd
import subprocess
from contextlib import contextmanager

from tests.system.deploy_files import DEPLOY


def adapted(name, replacements):
    text = (DEPLOY / name).read_text()
    if name == "haproxy.cfg":
        replacements = replacements | _haproxy_account()
    for before, after in replacements.items():
        assert before in text, before
        text = text.replace(before, after)
    return text


def _haproxy_account():
    """An unpacked HAProxy has no account of its own, and only root can change to another."""
    if os.geteuid() != 0:
        return {"user haproxy": "", "group haproxy": ""}
    group = grp.getgrgid(pwd.getpwnam("nobody").pw_gid).gr_name
    return {"user haproxy": "user nobody", "group haproxy": f"group {group}"}


@contextmanager
def running(folder, command, environment=None):
    with (folder / "proxy.log").open("w") as log, subprocess.Popen(command, env=environment, stderr=log) as process:
        try:
            yield
        finally:
            process.kill()
