"""Loads ``subscribe.js`` in Chromium and in Node.js."""

import json
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from tests.support.waiting import HANG_S, wait_for
from tests.system.console.chromium import CHROMIUM, Browser
from tests.system.subscribe.scripted_node import MODULE, scripted_node

EVALUATE_LINES = """
import { createInterface } from "node:readline";
globalThis.subscribe = (await import("./subscribe.js")).subscribe;
for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify((await (0, eval)(JSON.parse(line))) ?? null));
}
"""


class Page:
    def __init__(self, evaluate):
        self.evaluate = evaluate

    def until(self, expression):
        def state():
            return f"timed out waiting for {expression}: {self.evaluate('[log, statuses.slice(0, 9), subscription.failure]')}"

        wait_for(lambda: self.evaluate(expression), state, interval=0.02)

    def log_up_to(self, value):
        self.until(f"log.includes({json.dumps(value)})")
        return self.evaluate("log")


@contextmanager
def in_chromium(folder):
    if CHROMIUM is None:
        pytest.skip("no chromium on the path (Debian: apt install chromium)")
    with scripted_node() as site, Browser(folder) as chromium, chromium.visitor() as browser:
        browser.open(site.url + "/page")  # so every stream is on another origin
        browser.until("location.pathname === '/page' && document.readyState === 'complete'")
        browser.evaluate("import('/subscribe.js').then((module) => void (globalThis.subscribe = module.subscribe))")
        yield Page(browser.evaluate)


@contextmanager
def in_node_js(folder):
    if not shutil.which("node"):
        pytest.skip("Node.js is not installed")
    shutil.copy(MODULE, folder)
    (folder / "package.json").write_text('{"type": "module"}')
    command = ["node", "--input-type=module", "--eval", EVALUATE_LINES]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8") as process:

        def evaluate(expression):
            print(json.dumps(expression), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        try:
            yield Page(evaluate)
            process.stdin.close()
            assert process.wait(HANG_S) == 0, "a closed subscription must let the process exit"
        finally:
            process.kill()
