"""A consumer commits as many partitions as one read can have."""

import pytest

from ayder.client import Client, Message
from tests.system.docs.pages import ROOT
from tests.system.javascript.programs import run

pytestmark = pytest.mark.slow

# It stops within a page, so it must commit each partition, and cannot commit the page's cursor.
PROGRAM = """
    import { connect } from "ayder";

    const stop = new AbortController();
    let count = 0;
    const handle = () => ++count === 1023 && stop.abort();
    await connect().consume("wide", "g", handle, { signal: stop.signal, pageSize: 10_000, commitIntervalMs: 600_000 });
"""


def test_a_consumer_commits_a_thousand_partitions(url):
    with Client(url, token="dev") as ayder:
        ayder.topic("wide").create(1024)
        ayder.topic("wide").send_batch([Message(number, partition=number) for number in range(1024)])
        run("node", "--input-type=module", "--eval", PROGRAM, cwd=ROOT, AYDER_URL=url, AYDER_TOKEN="dev")
        assert ayder.group("g").info()["lag"] == 1
