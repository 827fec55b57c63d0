"""The page of the guide to resumable streams shows a run after each reload, and notices what retention has removed."""

import json
import re
import shutil

import pytest

from ayder.client import Client
from tests.support.server import Server
from tests.system.console.helpers import Node
from tests.system.docs.pages import ROOT, examples, text_of
from tests.system.javascript.programs import run

pytestmark = pytest.mark.slow

GUIDE = text_of("guides/resumable-streams.md")
BROWSER = """
globalThis.document = { querySelector: () => ({ append: (text) => process.stdout.write(text) }) };
const realFetch = fetch;
globalThis.fetch = async (url, options) => (url === "/runs/run-1/url" ? new Response(...RESPONSE) : realFetch(url, options));
"""


def test_the_page_shows_a_whole_run_then_its_rest_and_then_that_it_has_expired(tmp_path):
    functions = {}
    exec(next(block.code for block in examples(GUIDE) if block.code.startswith("# runs.py")), functions)
    (script,) = re.findall(r"(?s)```js\n(.*?)```", GUIDE)
    shutil.copy(ROOT / "ayder/javascript/subscribe.js", tmp_path / "subscribe.mjs")
    script = script.replace("https://events.example.com/subscribe.js", "./subscribe.mjs")

    with Server(tmp_path / "node") as server, Client(url := server.start(), token="dev") as ayder:
        api = Node(url)
        runs = ayder.topic("runs")
        runs.create(partitions=1)

        def load_page():
            ticket = api.call("POST", "/tickets", {"url": "/broker/topics/runs/records?key=run-1"})
            status = 410 if functions["state_of"](runs, "run-1") == "expired" else 200
            response = json.dumps([url + ticket["url"], {"status": status}])
            (tmp_path / "page.mjs").write_text(BROWSER.replace("RESPONSE", response) + script)
            return run("node", "page.mjs", cwd=tmp_path)

        functions["write_run"](runs, "run-1", ["Once", " upon", " a time"])
        functions["write_run"](runs, "run-2", ["Another"])
        assert load_page() == "Once upon a time (done)"
        api.call("POST", "/broker/delete-before", {"topic": "runs", "partition": 0, "before_offset": 2})
        assert f"`{load_page()}`" in GUIDE
        api.call("POST", "/broker/delete-before", {"topic": "runs", "partition": 0, "before_offset": 4})
        assert load_page() == " (expired)"
