"""A program replaces a queue's filter only if it forces that."""

import pytest

from tests.system.docs.pages import ROOT
from tests.system.javascript.programs import run

pytestmark = pytest.mark.slow

PROGRAM = """
    import { connect } from "ayder";

    const bus = connect();
    const path = "/broker/queue/events/g/filter";
    await bus.publish("events", "x");
    await bus.request("PUT", path, { body: { header: "type:a" } });
    const error = await bus.request("PUT", path, { body: { header: "type:b" } }).catch((error) => error);
    const response = await bus.request("PUT", `${path}?force=1`, { body: error.details.combined_filter });
    console.log(error.code, response.json().filter.header);
"""


def test_the_combined_filter_of_a_refusal_can_be_forced(url):
    output = run("node", "--input-type=module", "--eval", PROGRAM, cwd=ROOT, AYDER_URL=url, AYDER_TOKEN="dev")
    assert output.split() == ["condition_failed", "type:a,b"]
