"""The manual describes today's product. Only the upgrade page and the internals speak of other releases."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import ayder
from ayder.model.commands import NEWEST_LEVEL
from tests.support.releases import COMMITS, NEWEST, version_key
from tests.system.docs.pages import DOCS, ROOT, text_of

HISTORY = re.compile(
    r"""
    (?<![\w.])0\.\d{1,2}\.\d(?!\.?\d)                           # a release, but no part of an IP address
    | \b(earlier|older|previous|old)\s+(ayder\s+)?releases?\b
    | \bfeature\s+level\s+\d
    | \b(below|before|until)\s+level\s+\d
    | \brules\s+(before\s+|version\s+)?\d
    """,
    re.IGNORECASE | re.VERBOSE,
)
_FENCED_BLOCK = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


def pages_about_today() -> list[Path]:
    """Return the README, and every page except the internals and those that the index lists under "Changes and migration"."""
    _, later_parts = text_of("README.md").split("\n### Changes and migration\n")
    older_releases, _, _ = later_parts.partition("\n#")
    exempt = {(DOCS / target).resolve() for target in re.findall(r"\]\(([^)#]+)", older_releases)}
    pages = [ROOT / "README.md", ROOT / "deploy/README.md", *ROOT.glob("examples/**/*.md"), *DOCS.rglob("*.md")]
    exempt |= {DOCS / "README.md", DOCS / "operations/upgrade.md", *DOCS.glob("internals/**/*.md")}
    return sorted(page for page in pages if page.resolve() not in exempt)


def history_in(text: str) -> list[str]:
    """Return the mentions of other releases. Sample output may show this release's version, and a feature may need its level."""
    text = re.sub(rf"feature\s+level\s+{NEWEST_LEVEL}\b", "", text)
    text = _FENCED_BLOCK.sub(lambda block: block[0].replace(ayder.__version__, ""), text)
    return [found[0] for found in HISTORY.finditer(text)]


@pytest.mark.sampled
@pytest.mark.parametrize("page", pages_about_today(), ids=lambda page: str(page.relative_to(ROOT)))
def test_a_page_says_nothing_about_other_releases(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    if page.name == "benchmarks.md":  # it names the release that each table measured, and compares with the one before
        for release in [*sorted(COMMITS, key=version_key)[-2:], ayder.__version__]:
            text = text.replace(release, "")
    assert history_in(text) == [], "move these sentences to the upgrade page"


def test_the_internals_name_no_release_before_the_previous_one():
    formats = {"storage-format.md", "task-formats.md"}
    pages = [page for page in DOCS.glob("internals/**/*.md") if page.name not in formats]
    older = {*COMMITS} - {NEWEST}
    assert [(page.name, found) for page in pages for found in history_in(page.read_text("utf-8")) if found in older] == []


@pytest.mark.parametrize(
    "sentence",
    [
        "Until all nodes run 0.5.0, it warns.",
        f"This is new in {ayder.__version__}.",
        "Clients of earlier\nreleases wait.",
        "Packing waits for feature level 3.",
        "Below level 4, it waits.",
        "Queries with rules before 6 keep `null`.",
    ],
)
def test_history_is_recognised(sentence: str) -> None:
    assert history_in(sentence)


@pytest.mark.parametrize(
    "text", ["Bind to 10.0.0.1 or 0.0.0.0.", "It needs kombu 5.7.0.", f"```text\nayder {ayder.__version__} listens\n```"]
)
def test_addresses_and_sample_output_are_not_history(text: str) -> None:
    assert not history_in(text)


def changelog_sections() -> list[str]:
    """Return the section of each release in ``CHANGELOG.md``, newest first."""
    return (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1:]


def test_the_changelog_has_two_releases_and_links_to_all_others() -> None:
    sections = changelog_sections()
    assert {section.split()[0] for section in sections} == {ayder.__version__, *COMMITS}
    for section in sections[2:]:
        title, link = filter(None, section.splitlines())
        path = f"changelogs/{title.split()[0]}.md"
        assert f"]({path})" in link
        assert (ROOT / path).read_text(encoding="utf-8").startswith(f"# {title}\n")


def test_each_release_in_the_changelog_opens_with_at_most_five_highlights() -> None:
    newest = changelog_sections()[:2]
    older = [path.read_text(encoding="utf-8") for path in ROOT.glob("changelogs/*.md")]
    for release in newest + older:
        if release.strip().endswith("(unreleased)"):  # it has no entries yet
            continue
        title, first_section, *_ = re.split(r"\n#+ ", release)
        heading, *highlights = filter(None, first_section.splitlines())
        assert heading == "Highlights", title
        assert 1 <= len(highlights) <= 5, title
