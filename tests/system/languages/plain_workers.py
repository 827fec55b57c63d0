"""Builds the example workers that use no client library, as they are or with a handler that a test controls."""

import re
import sys

from tests.system.docs.pages import ROOT
from tests.system.javascript.programs import installed, run

SOURCES = {
    "bash": ROOT / "examples/workers/worker.sh",
    "go": ROOT / "examples/go/worker/main.go",
    "python": ROOT / "examples/workers/worker.py",
}
_HANDLER = re.compile(r"^(handle\(\) \{|func handle\(.*|def handle\(.*)\n(?:[ \t].*\n)+", re.MULTILINE)
_CONTROLLED_BODIES = {
    "bash": r"""
    [[ $1 =~ \"value\":\"([^\"]*) ]] && echo "${BASH_REMATCH[1]}"
    read -r verdict && [[ $verdict == ok ]]
""",
    "go": """
    var verdict string
    fmt.Println(j.Value)
    if fmt.Scanln(&verdict); verdict != "ok" {
        return errors.New(verdict)
    }
    return nil
""",
    "python": """
    print(job["value"], flush=True)
    assert input() == "ok"
""",
}


def build(language, directory, *, is_controlled=False):
    """Return a worker's command. A controlled handler prints its job's value, and succeeds if it then reads the line ``ok``."""
    code = SOURCES[language].read_text()
    if is_controlled:
        code, count = _HANDLER.subn(lambda found: found[1] + _CONTROLLED_BODIES[language], code)
        assert count == 1
    source = directory / SOURCES[language].name
    source.write_text(code)

    if language == "go":
        run("go", "build", "-o", "worker", source.name, cwd=directory)
        return [directory / "worker"]
    if language == "bash":
        installed("curl")
        installed("jq")
        return [installed("bash"), source]
    return [sys.executable, "-I", "-S", source]  # without any installed package
