"""Runs each function that the modules of scenarios export against a node."""

import re

import pytest

from tests.system.javascript.programs import HERE, run

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("javascript client")]


def each_scenario_of(module):
    names = re.findall(r"^export async function (\w+)", (HERE / module).read_text(), re.MULTILINE)
    return pytest.mark.parametrize("name", names)


def run_scenario(url, module, name):
    """The program must also end by itself, so the client may leave no timer or busy connection behind."""
    program = f"await (await import('{(HERE / module).as_uri()}')).{name}(); console.log('passed')"
    return run("node", "--input-type=module", "--eval", program, AYDER_URL=url, AYDER_TOKEN="dev")


@each_scenario_of("scenarios.mjs")
def test_scenario(url, name):
    assert run_scenario(url, "scenarios.mjs", name) == "passed\n"


@each_scenario_of("read_scenarios.mjs")
def test_reading(url, name):
    assert run_scenario(url, "read_scenarios.mjs", name) == "passed\n"


@each_scenario_of("read_scenarios.mjs")
def test_reading_from_the_previous_release(previous_url, name):
    assert run_scenario(previous_url, "read_scenarios.mjs", name) == "passed\n"


@each_scenario_of("start_scenarios.mjs")
@pytest.mark.parametrize("node", ["url", "previous_url"])
def test_the_start_of_a_queue(request, node, name):
    assert run_scenario(request.getfixturevalue(node), "start_scenarios.mjs", name) == "passed\n"


@each_scenario_of("sharing_scenarios.mjs")
def test_sharing(url, name):
    assert run_scenario(url, "sharing_scenarios.mjs", name) == "passed\n"


@each_scenario_of("retry_scenarios.mjs")
def test_retries(url, name):
    assert run_scenario(url, "retry_scenarios.mjs", name) == "passed\n"


@each_scenario_of("producer_scenarios.mjs")
def test_producers(url, name):
    assert run_scenario(url, "producer_scenarios.mjs", name) == "passed\n"


def test_a_producer_guesses_no_position_with_the_previous_release(previous_url):
    program = """
        const client = (await import("ayder")).connect();
        await client.request("POST", "/broker/topics", { body: { name: "t", partitions: 2 } });
        const producer = client.producer("t");
        for (const partitions of [[1, 1], [0, 1]]) {
          const positions = await Promise.all(partitions.map((partition) => producer.send("v", { partition })));
          console.log(positions.map((position) => (position ? `${position.partition}/${position.offset}` : "none")).join());
        }
    """
    output = run("node", "--input-type=module", "--eval", program, cwd=HERE, AYDER_URL=previous_url, AYDER_TOKEN="dev")
    assert output == "1/0,1/1\nnone,none\n"


@each_scenario_of("spare_scenarios.mjs")
def test_spare_jobs(url, name):
    assert run_scenario(url, "spare_scenarios.mjs", name) == "passed\n"


@each_scenario_of("pipeline_scenarios.mjs")
def test_pipelining(url, name):
    assert run_scenario(url, "pipeline_scenarios.mjs", name) == "passed\n"


@each_scenario_of("function_scenarios.mjs")
def test_short_lived_functions(url, name):
    assert run_scenario(url, "function_scenarios.mjs", name) == "passed\n"
