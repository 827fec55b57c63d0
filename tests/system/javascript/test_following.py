"""A ``read`` that follows gets each record once and in order, while leaders are killed and topics are created."""

import os
import subprocess

import pytest

from ayder.client import Client
from ayder.client.testing import running_cluster
from tests.support.waiting import HANG_S, wait_for
from tests.system.javascript.programs import HERE, installed

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

PROGRAM = """
import { connect } from "ayder";

const stop = new AbortController();
process.on("SIGTERM", () => stop.abort());
const records = await connect().read("events.*", { start: "latest", follow: true, pageSize: 7, signal: stop.signal });
console.log("started");
for await (const record of records) console.log(record.topic, record.text());
"""
KILLS = 2
RECORDS = 100


def test_no_record_is_missed_or_repeated_in_failovers(tmp_path):
    ledger = tmp_path / "ledger"
    written = {}

    def write(client, topic):
        values = written.setdefault(topic, [])
        new = [str(len(values) + number) for number in range(RECORDS)]
        client.topic(topic).send_batch(new, partition=0)
        values += new

    def lines():
        return ledger.read_text().split("\n")[:-1]

    with running_cluster() as cluster, Client(cluster.urls, token="dev", timeout=HANG_S) as client, ledger.open("w") as output:
        client.topic("events.0").send("too early")
        environment = os.environ | {"AYDER_URL": ",".join(cluster.urls), "AYDER_TOKEN": "dev"}
        command = [installed("node"), "--input-type=module", "--eval", PROGRAM]
        with subprocess.Popen(command, cwd=HERE, env=environment, stdout=output) as reader:
            try:
                wait_for(lines, "the read has no position")
                for number in range(1, KILLS + 1):
                    leader = cluster.leader()
                    write(client, "events.0")
                    leader.kill()
                    write(client, f"events.{number}")
                    leader.start()
                wait_for(lambda: len(lines()) > sum(map(len, written.values())), lines)
                reader.terminate()
                assert reader.wait(HANG_S) == 0
            finally:
                reader.kill()

    read = {}
    for topic, value in map(str.split, lines()[1:]):
        read.setdefault(topic, []).append(value)
    assert read == written
