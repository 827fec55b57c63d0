"""axe-core finds no violation of WCAG 2.1 AA in the console's views, in either colour scheme."""

import pytest

from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import sign_in, visit
from tests.system.console.shop import ADMIN_VIEWS, VIEWS
from tests.system.javascript.programs import run

pytestmark = [
    pytest.mark.soak,
    pytest.mark.xdist_group("console accessibility"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path"),
]
AXE = "axe-core@4.14.1"
VIOLATIONS = """
    axe.run({ runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa"], resultTypes: ["violations"], preload: false })
        .then(({ violations }) => violations.flatMap(({ id, nodes }) => nodes.map(({ html }) => `${id}: ${html}`)))
"""


@pytest.fixture(scope="module")
def axe_source(tmp_path_factory):
    directory = tmp_path_factory.mktemp("axe")
    run("npm", "install", "--prefix", directory, "--ignore-scripts", "--no-audit", AXE)
    return (directory / "node_modules" / "axe-core" / "axe.min.js").read_text()


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_no_view_has_a_violation(scheme, browser, shop, axe_source):
    browser.send("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
    sign_in(browser, shop)
    browser.evaluate(f"{axe_source}\nnull")
    violations = []
    for place, text in (VIEWS | ADMIN_VIEWS | {"tasks": "Tasks", "manual": "OpenAPI"}).items():
        visit(browser, place, text)
        violations += [f"{place}: {violation}" for violation in browser.evaluate(VIOLATIONS)]
    assert not violations, "\n".join(violations)
