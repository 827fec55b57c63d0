"""A reader who follows the README, the quick start and the guides sees the output shown, and no error that the pages do not show.

The tests run the ``sh`` and ``python`` blocks. A ``bash`` block needs more than a node, such as a second terminal or
a configuration file, so it is left to the tests of its feature.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import attrs
import pytest

from ayder.client import Client
from tests.cli.legacy_server import old_program
from tests.support.examples import output_fits, run, script_variables
from tests.support.server import Server
from tests.support.waiting import wait_for
from tests.system.docs.pages import DOCS, QUICK_START, ROOT, Example, examples, guides, text_of

NOT_RUN = {
    "guides/django-and-fastapi.md": "it quotes the shop, which tests/system/shop runs with PostgreSQL",
    "guides/postgresql-events.md": "it needs PostgreSQL, so tests/system/test_postgresql_outbox.py runs it",
    "guides/spark.md": "it needs Spark and Java, so tests/system/spark runs it",
}
PAGES = [page for page in guides() if page not in NOT_RUN and any(examples(text_of(page)))]
README = "../README.md"
VARYING = {
    QUICK_START: (r'"cas":\d+', r'"cas":"…"'),
    "guides/kv-store.md": (r'"(cas|current|revision|next_since)":\d+', r'"\1":"…"'),  # all KV keys share one counter
    "guides/schedules.md": (r"\d{4}-\d\d-\d\dT[\d:.]+Z", "…"),
}
"""Values that a page shows for illustration, as a pattern and its replacement."""
THROUGHPUT = re.compile(r" · .*")
"""What the command line adds to its summary if a command was slow."""
Follow = Callable[[str], list[str]]

needs_curl = pytest.mark.skipif(shutil.which("curl") is None, reason="the examples are curl calls")


@pytest.fixture
def follow(tmp_path: Path) -> Iterator[Follow]:
    """Start a node, and yield a function that runs a page against it and returns the differences."""
    directory = tmp_path / "reader"
    directory.mkdir()
    (directory / "examples").symlink_to(ROOT / "examples")

    with Server(tmp_path / "node", raft__node_id="node-1") as server, old_program() as old:
        url = server.start()
        old.fill("baskets", 0, [b"tea", b"milk"])
        old.commits["baskets", "packing", 0] = 0

        def follow(page: str) -> list[str]:
            differences = []
            for example in examples(text_of(page).replace("http://old:1109", old.url)):
                if example.code.startswith("make "):  # the fixture has started the node
                    continue
                got = run(example, url, directory)
                shown = re.sub(*VARYING[page], example.shown) if page in VARYING else example.shown
                if not output_fits(attrs.evolve(example, shown=shown), THROUGHPUT.sub("", got)):
                    differences.append(f"{page} line {example.line} printed:\n{got}")
            return differences

        yield follow


@pytest.mark.slow
@needs_curl
@pytest.mark.timeout(1200)
def test_the_readme_and_the_guides_run_in_order_on_one_node(follow: Follow) -> None:
    differences = [difference for page in (README, *PAGES) for difference in follow(page)]
    assert not differences, "\n".join(differences)


@pytest.mark.soak
@needs_curl
@pytest.mark.parametrize("page", PAGES[1:])
def test_a_guide_runs_by_itself(follow: Follow, page: str) -> None:
    differences = follow(page)
    assert not differences, "\n".join(differences)


def bash_blocks(page: str, heading: str) -> list[str]:
    section = text_of(page).split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    return re.findall(r"^```bash\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


@pytest.mark.slow
def test_the_three_consumers_of_the_readme_share_its_topic(tmp_path: Path) -> None:
    start, write = bash_blocks(README, "Share a topic among three consumers")
    output = tmp_path / "output"

    with Server(tmp_path / "node") as server, output.open("a") as terminal, Client(server.start(), token="dev") as ayder:
        ayder.topic("greetings").send("hello", key="ada")

        def shares() -> list[int]:
            members = ayder.api("GET", "/broker/groups/readers").json()["members"]
            return sorted(len(member["partitions"].get("greetings", [])) for member in members)

        def printed() -> list[tuple[str, str]]:
            return re.findall(r"^consumer (\d): (\w+)\n", output.read_text(), re.MULTILINE)

        variables = {**os.environ, **script_variables(), "AYDER_URL": server.url}
        with subprocess.Popen(["sh", "-c", f"{start}wait"], env=variables, stdout=terminal, start_new_session=True) as shell:
            try:
                wait_for(printed)  # the group exists from here on
                wait_for(lambda: shares() == [2, 3, 3])
                run(Example(0, "sh", write), server.url, tmp_path)
                wait_for(lambda: len(printed()) >= 9, output.read_text)
                partitions = {record.text: record.partition for record in ayder.topic("greetings").read()}
            finally:
                os.killpg(shell.pid, signal.SIGKILL)

    assert sorted(value for _, value in printed()) == [*"12345678", "hello"]
    # Records without a key get random partitions, so a consumer may get none. Any consumer may have printed the first record.
    readers = {(partitions[value], consumer) for consumer, value in printed() if value != "hello"}
    assert len(readers) == len({partition for partition, _ in readers})


@pytest.mark.slow
def test_the_recipes_rename_a_topic_and_copy_it_to_another_cluster(tmp_path: Path) -> None:
    (rename,) = bash_blocks("guides/recipes.md", "Rename a topic")
    (copy,) = bash_blocks("guides/recipes.md", "Copy a topic to another cluster")
    for name in ("a-token", "b-token"):
        (tmp_path / name).write_text("dev")

    def records(ayder: Client, topic: str) -> list[tuple[object, ...]]:
        found = ayder.topic(topic).read()
        return sorted((record.partition, record.key, record.value, record.headers, record.timestamp_ms) for record in found)

    with Server(tmp_path / "a") as a, Server(tmp_path / "b") as b:
        copy = copy.replace("https://a.example:1109", a.start()).replace("https://b.example:1109", b.start())
        with Client(a.url, token="dev") as source, Client(b.url, token="dev") as target:
            for key in ("ann", "bob", "eve"):
                source.topic("deliveries").send(b"\xff tea", key=key, headers={"type": "order"})
            run(Example(0, "sh", rename + copy), a.url, tmp_path)

            original = records(source, "deliveries")
            assert len(original) == 3
            assert records(source, "drop-offs") == original
            assert records(target, "deliveries") == original


def test_every_guide_is_found_in_the_index() -> None:
    files = [f"guides/{path.name}" for path in DOCS.glob("guides/*.md")]
    assert sorted(guides()) == sorted([QUICK_START, *files])
    assert NOT_RUN.keys() <= set(files)


@pytest.mark.parametrize("page", guides())
def test_no_example_discards_output(page: str) -> None:
    """``run`` notices an error only if the command prints it or curl gets it."""
    blocks = [example for example in examples(text_of(page)) if example.language == "sh"]
    assert [example.line for example in blocks if re.search(r"2>|/dev/null", example.code)] == []
