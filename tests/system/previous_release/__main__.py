"""Run the previous release's own tests against this checkout: ``python -m tests.system.previous_release [PYTEST ARGUMENTS]``.

The release's tree is extracted from the history, and its tests run twice:

* ``code``: its ``ayder`` package is replaced with this one, so old programs meet the new node, client and CLI.
* ``nodes``: the package stays, but ``ayder.client.testing`` starts nodes of this checkout, so the old client meets new nodes.

A test that fails must be listed with a reason in ``differences.toml``, and a listed test must fail. Tests that only fail because
they use internals are left out, by the rule in ``outcome_plugin.py``. To keep such tests running, moved modules are forwarded,
and ``differences.toml`` can adapt their doubles and set-up to the new internals.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter
from pathlib import Path

from tests.support import resuming
from tests.support.releases import COMMITS, NEWEST, ROOT, released_source
from tests.system.previous_release.outcome_plugin import OUTCOMES

HERE = Path(__file__).parent
RELEASE = NEWEST
SUITES = {
    "code": (
        "tests/http",
        "tests/cli",
        "tests/client",
        "tests/system/test_cli.py",
        "tests/streams/test_*_http.py",
        "tests/streams/test_query_warnings.py",
        "tests/streams/test_whole_topic.py",
    ),
    "nodes": ("tests/client",),
}
MAX_INTERNAL_SHARE = 0.05
"""If more tests than this are left out, a shared fixture has broken and the run proves little."""


def adapt(tree, adaptations):
    """Replace text in the release's tests. Exit unless each text occurs exactly once in its file."""
    for adaptation in adaptations:
        path, old = tree / adaptation["file"], adaptation["old"]
        source = path.read_text(encoding="utf-8")
        if source.count(old) != 1:
            sys.exit(f"cannot adapt {adaptation['file']}: {old!r} occurs {source.count(old)} times")
        path.write_text(source.replace(old, adaptation["new"]), encoding="utf-8")


def forward_moved_modules(tree):
    """Make the old path of each module that has moved since the release import the module itself, so that tests can patch it."""
    command = ["git", "diff", "--name-status", "--diff-filter=R", "-M", "-l0", COMMITS[RELEASE], "--", "ayder/*.py"]
    for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        _, old_path, new_path = line.split("\t")
        module = new_path.removesuffix(".py").replace("/", ".")
        (tree / old_path).parent.mkdir(parents=True, exist_ok=True)
        (tree / old_path).write_text(f"import importlib, sys\nsys.modules[__name__] = importlib.import_module({module!r})\n")


def run_suite(suite, arguments, adaptations, progress):
    """Run a suite, or what ``arguments`` select, and return the worst outcome and the report of each test.

    The tests that have passed according to ``progress`` count as passed, and are not run again.
    """
    with tempfile.TemporaryDirectory(prefix="ayder-previous-") as directory:
        tree = released_source(RELEASE, Path(directory), paths=(".",))
        if suite == "code":
            shutil.rmtree(tree / "ayder")
            shutil.copytree(ROOT / "ayder", tree / "ayder")
            shutil.copy(ROOT / "deploy" / "ayder.service", tree / "deploy")  # the template of `ayder systemd-unit`
            forward_moved_modules(tree)
        adapt(tree, [edit for edit in adaptations if suite in edit.get("suites", ["code"])])
        shutil.copy(HERE / "outcome_plugin.py", tree)
        shutil.copy(resuming.__file__, tree)
        (tree / OUTCOMES).touch()
        paths = list(arguments)
        if not any(argument.startswith("tests") for argument in arguments):
            paths += [str(path) for pattern in SUITES[suite] for path in sorted(tree.glob(pattern))]
        command = [sys.executable, "-m", "pytest", "-q", "-p", "outcome_plugin", "--tb=short", "--continue-on-collection-errors"]
        command += ["-p", "resuming"]
        # A test that fails on an internal name may leak a socket, and the warning would fail whichever test runs next.
        command += ["-W", "ignore::pytest.PytestUnraisableExceptionWarning"]
        # Those tests turn warnings into errors, and may import internals that have moved since.
        command += ["-W", "ignore:deprecated import path:DeprecationWarning"]
        environment = os.environ | {"DRAWN_TIMES": "1"} | progress.environment()
        # A seed would shuffle the tests, and it is too late to fix those that depend on their order.
        environment.pop("TEST_SEED", None)
        done = subprocess.run([*command, *paths], cwd=tree, env=environment, check=False)
        if done.returncode not in (0, 1):
            sys.exit(f"pytest did not complete the suite {suite!r}: exit code {done.returncode}")
        outcomes = dict.fromkeys(progress.passed, ("passed", ""))
        for test, outcome, report in map(json.loads, (tree / OUTCOMES).read_text().splitlines()):
            if outcomes.get(test, ("passed",))[0] == "passed":  # a teardown can fail after the test has passed
                outcomes[test] = outcome, report
        return outcomes


def complaints(outcomes, listed, *, is_complete):
    """Yield what is wrong with the outcomes of a suite, given the tests that are ``listed`` as different."""
    for test, (outcome, _) in outcomes.items():
        if outcome == "failed" and test not in listed:
            yield f"{test} fails: fix the difference, or list it with a reason"
        elif outcome in ("passed", "internal") and test in listed:
            yield f"{test} is listed, but its outcome is {outcome!r}: remove it from the list"
    if is_complete:
        yield from (f"{test} is listed, but did not run" for test in listed if test not in outcomes)
        internal = sum(outcome == "internal" for outcome, _ in outcomes.values())
        if internal > MAX_INTERNAL_SHARE * len(outcomes):
            yield f"{internal} of {len(outcomes)} tests were left out as internal"


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.system.previous_release", allow_abbrev=False)
    parser.add_argument("--suite", choices=SUITES, help="run only this suite")
    options, arguments = parser.parse_known_args()
    differences = tomllib.loads((HERE / "differences.toml").read_text())
    counts, problems = Counter(), []
    progress = resuming.Progress.from_environment()
    for suite in [options.suite] if options.suite else SUITES:
        if progress.is_time_up():
            break
        listed = {test: entry["reason"] for entry in differences.get(suite, ()) for test in entry["tests"]}
        outcomes = run_suite(suite, arguments, differences.get("adaptations", ()), progress.of_part(suite))
        is_complete = not arguments and not progress.is_time_up()
        counts.update(outcome for outcome, _ in outcomes.values())
        problems += [f"{suite}: {text}" for text in complaints(outcomes, listed, is_complete=is_complete)]
    summary = ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common())
    print(*problems, f"the tests of {RELEASE}: {summary}; {len(problems)} unexpected", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
