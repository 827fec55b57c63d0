"""An interrupted ``ayder produce`` says what it has stored."""

import os
import signal
import subprocess
import sys

import pytest

from ayder.cli.remote.session import Node
from tests.support.waiting import HANG_S


def test_ctrl_c_reports_the_stored_records_and_the_unanswered_request(cli, node, monkeypatch):
    send = Node.json

    def interrupt_the_last_batch(self, call):
        response = send(self, call)
        if call.body == b"e":
            raise KeyboardInterrupt
        return response

    monkeypatch.setattr(Node, "json", interrupt_the_last_batch)
    result = cli("produce", "interrupted", "--batch", "2", stdin=b"a\nb\nc\nd\ne\n")
    assert result.code == 130
    assert "4 records stored so far, and the next 1 record may have been stored" in result.err


@pytest.mark.slow
def test_sigterm_reports_the_stored_records(node):
    command = [sys.executable, "-m", "ayder", "produce", "terminated", "-o", "json"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, env={**os.environ, "AYDER_TOKEN": "dev"}, bufsize=0, **pipes) as process:
        process.stdin.write(b"a\nb\n")
        process.stdout.readline()
        process.terminate()
        assert process.wait(HANG_S) == -signal.SIGTERM
        assert b"2 records stored so far\n" in process.stderr.read()
