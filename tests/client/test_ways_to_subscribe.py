"""The manual's table of reads, consumers and workers has exactly the options of HTTP, Python, JavaScript and the command line.

A cell is either ``None:`` and a reason, or has names in backticks. A name is an *entry point*, such as an endpoint, a method or a
command, or else an option of an entry point that the same way names. A new option fails a test until the table has its row, and
the row is complete only with a name or a reason for each interface.
"""

import inspect
import json
import re
from functools import cache

import pytest

import ayder.client
from ayder.cli.runner import flags_of
from ayder.client import Group
from tests.support.releases import ROOT

HEADING, _, *ROWS = [
    [cell.strip() for cell in line.strip("|").split("|")]
    for line in (ROOT / "docs/reference/ways-to-subscribe.md").read_text(encoding="utf-8").splitlines()
    if line.startswith("|")
]
NONE = "None: "
COMMON_FLAGS = {"--context", "--curl", "--help", "--output", "--quiet", "--server", "--timeout", "--token-file"}
CLIENT_JS = "ayder/javascript/client/client.js"


@cache
def text_of(path):
    return (ROOT / path).read_text(encoding="utf-8")


@cache
def http_options(endpoint):
    document = json.loads(text_of("docs/openapi.json"))
    method, path = endpoint.split()
    operation = document["paths"][path][method.lower()]
    names = {parameter["name"] for parameter in operation["parameters"] if parameter["in"] == "query"}
    if body := operation.get("requestBody"):
        schema = body["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
        names |= document["components"]["schemas"][schema]["properties"].keys()
    return names - {"forward"}  # every endpoint has it


def python_options(method):
    owner, name = method.removesuffix("()").split(".")
    parameters = inspect.signature(getattr(getattr(ayder.client, owner), name)).parameters.values()
    return {parameter.name for parameter in parameters if parameter.default is not parameter.empty}


def javascript_options(method):
    declarations = text_of("ayder/javascript/ayder.d.ts")
    interface = re.search(rf"^  {method.removesuffix('()')}\(.*?options\?: (\w+)", declarations, re.MULTILINE | re.DOTALL)[1]
    names = set()
    while interface:
        interface, body = re.search(rf"interface {interface}(?: extends (\w+))? {{(.*?)\n}}", declarations, re.DOTALL).groups()
        names.update(re.findall(r"^  (\w+)\??:", body, re.MULTILINE))
    return names


@cache
def command_options(command):
    return set(flags_of(command.removeprefix("ayder "))) - COMMON_FLAGS


INTERFACES = {
    "HTTP": (r"[A-Z]+ /.*", http_options),
    "Python": (r".*\(\)", python_options),
    "JavaScript": (r".*\(\)", javascript_options),
    "Command line": (r"ayder .*", command_options),
}
"""For each column, the pattern of its entry points, and a function that returns the options of one."""


def names_by_way(interface):
    """Return the entry points and the options that the table gives each way in one column."""
    ways = {}
    for row in ROWS:
        if way := re.match(r"\*\*\[(\w+)", row[0]):
            entry_points, options = ways[way[1]] = set(), set()
        cell = row[HEADING.index(interface)]
        for name in [] if cell.startswith(NONE) else re.findall(r"`(.*?)`", cell):
            (entry_points if re.fullmatch(INTERFACES[interface][0], name) else options).add(name)
    return ways


def test_every_cell_has_a_name_or_a_reason():
    assert HEADING[1:] == list(INTERFACES)
    assert {len(row) for row in ROWS} == {len(HEADING)}
    assert [(row[0], cell) for row in ROWS for cell in row[1:] if not re.match(rf"`|{NONE}\S+ \S", cell)] == []


@pytest.mark.parametrize("way", ["Read", "Consume", "Work"])
@pytest.mark.parametrize("interface", INTERFACES)
def test_every_option_of_the_table_exists(interface, way):
    entry_points, options = names_by_way(interface)[way]
    assert options - set().union(*map(INTERFACES[interface][1], entry_points)) == set()


@pytest.mark.parametrize("interface", INTERFACES)
def test_every_option_is_in_the_table(interface):
    listed = {}
    for entry_points, options in names_by_way(interface).values():
        for entry_point in entry_points:  # one endpoint or command can serve two ways
            listed.setdefault(entry_point, set()).update(options)
    missing = {(name, option) for name, options in listed.items() for option in INTERFACES[interface][1](name) - options}
    assert missing == set()


def source_between(path, start, end):
    text = text_of(path)
    assert text.count(start) == 1, f"cannot find the options of consumers in {path}"
    return text.partition(start)[2].partition(end)[0]


def test_a_javascript_consumer_takes_the_options_that_it_declares():
    source = source_between(CLIENT_JS, "async consumeBatches(", "rejectUnknown(unknown)")
    patterns = re.findall(r"(?:const |handle, )\{ (.*, \.\.\.\w+) \} =", source)
    assert {name for pattern in patterns for name in re.findall(r"(?:^|, )(\w+)", pattern)} == javascript_options(
        "consumeBatches()"
    )


def test_the_javascript_reference_lists_the_options_of_a_consumer():
    rows = source_between("docs/reference/javascript-client.md", "| `consume(", "| `work(")
    assert set(re.findall(r"`(\w+)`", rows)) == javascript_options("consumeBatches()") - {"signal"}


@pytest.mark.parametrize(
    ("python", "javascript"),
    [
        ({"share": None}, "share = true"),
        ({"commit_interval": 1.0}, "commitIntervalMs = 1000"),
        ({"page_size": 2000}, "pageSize = PAGE_RECORDS"),
        ({"skip_erased": True}, "skipErased = true"),
        ({"default_from": "earliest"}, 'start = "earliest"'),
    ],
)
def test_the_consumers_have_the_same_defaults(python, javascript):
    for method in (Group.consume, Group.consume_batches):
        assert {name: inspect.signature(method).parameters[name].default for name in python} == python
    assert javascript in source_between(CLIENT_JS, "async #consume(", "rejectUnknown(unknown)")
