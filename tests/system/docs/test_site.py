"""The parts of ``make site``: its sources, its sidebar and its checks. Only the last test needs the generator."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from release.site import check, sidebar, sources
from tests.support.waiting import HANG_S
from tests.system.docs.pages import DOCS, ROOT

SITE_PYTHON = ROOT / "build/site-venv/bin/python"


def write(root: Path, files: Mapping[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def pages_of(entry: object) -> Iterator[str]:
    if isinstance(entry, str):
        yield entry
        return
    for child in entry.values() if isinstance(entry, dict) else entry:
        yield from pages_of(child)


def test_the_sidebar_has_the_five_parts_and_every_page_once() -> None:
    entries = sidebar.from_index(ROOT)
    parts = [title for entry in entries[2:] for title in entry]
    assert parts == ["Manual", "Runbooks", "Reference", "Specifications", "Internals"]
    manual = [str(path.relative_to(ROOT)) for path in DOCS.rglob("*.md")]
    others = [
        "README.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "deploy/README.md",
        "examples/README.md",
        "examples/telemetry/README.md",
    ]
    assert sorted(pages_of(entries)) == sorted(manual + others)


def test_the_sidebar_follows_the_headings_of_the_index(tmp_path: Path) -> None:
    index = "# Manual\n## A\n* [One](one.md), [not this](two.md)\n### B\n* [Sub](sub/README.md)\n## C\n* [Old](sub/old.md)\n"
    write(tmp_path, {"docs/README.md": index, "docs/sub/README.md": "", "docs/sub/old.md": "", "docs/sub/new.md": ""})
    assert sidebar.from_index(tmp_path)[2:] == [
        {"A": [{"One": "docs/one.md"}, {"B": [{"Sub": ["docs/sub/README.md", "docs/sub/new.md"]}]}]},
        {"C": [{"Old": "docs/sub/old.md"}]},
    ]


def test_linked_files_and_directories_get_pages(tmp_path: Path) -> None:
    page = (
        "[a](../x/run.sh) [b](../x/app/) [c](../x#top) ![d](d.svg) [e](gone.sh) `[f](../x/run.sh)`\n```mermaid\n[g](../x)\n```\n"
    )
    linked = {"x/README.md": "", "x/run.sh": "echo hi\n", "x/app/main.py": "", "docs/d.svg": ""}
    root = write(tmp_path / "root", {"README.md": "", "docs/page.md": page, "x/unlinked.sh": "", "x/app/.env": "", **linked})
    site = tmp_path / "site"
    sources.collect(root, site, draws_mermaid=False)

    assert (site / "docs/page.md").read_text() == (
        "[a](../x/run.sh.md) [b](../x/app/README.md) [c](../x/README.md#top) ![d](d.svg) [e](gone.sh) `[f](../x/run.sh)`\n"
        "```text\n[g](../x)\n```\n"
    )
    assert "````sh\necho hi\n````" in (site / "x/run.sh.md").read_text()
    published = {str(path.relative_to(site / "x")) for path in (site / "x").rglob("*") if path.is_file()}
    assert published == {"README.md", "run.sh.md", "app/README.md", "app/main.py.md"}


def test_pipes_are_unescaped_only_in_the_code_of_tables(tmp_path: Path) -> None:
    root = write(tmp_path / "root", {"README.md": "| `a\\|b` | c\\|d |\n\n`e\\|f`\n"})
    sources.collect(root, tmp_path / "site", draws_mermaid=True)
    assert (tmp_path / "site/README.md").read_text() == "| `a|b` | c\\|d |\n\n`e\\|f`\n"


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("a.html", '<a href="sub/#there"></a><a href="https://example.com/"></a><a id="x" href="#x"></a>', None),
        ("a.html", '<a href="gone.html"></a>', "broken link to gone.html"),
        ("a.html", '<img src="gone.png">', "broken link to gone.png"),
        ("a.html", '<a href="sub/index.html#gone"></a>', "broken anchor in sub/index.html#gone"),
        ("a.html", '<a href="#there"></a>', "broken anchor in #there"),
        ("a.html", '<script src="https://example.com/a.js"></script>', "loads https://example.com/a.js from another host"),
        ("a.html", '<link rel="preconnect" href="//example.com">', "loads //example.com from another host"),
        ("a.css", "a { mask: url('data:image/svg+xml,<svg xmlns=\"http://www.w3.org/2000/svg\"/>') }", None),
        ("a.css", "@font-face { src: url(https://example.com/a.woff) }", "loads https://example.com/a.woff from another host"),
        ("a.css", '@import "https://example.com/b.css";', "loads https://example.com/b.css from another host"),
    ],
)
def test_the_check_of_a_built_site(name: str, text: str, problem: str | None, tmp_path: Path) -> None:
    write(tmp_path, {"sub/index.html": '<h2 id="there"></h2>', name: text})
    assert check.problems(tmp_path) == ([f"{name}: {problem}"] if problem else [])


@pytest.mark.slow
@pytest.mark.skipif(not SITE_PYTHON.exists(), reason="`make site` installs the generator")
@pytest.mark.parametrize(
    ("markdown", "problem"),
    [
        ("[index](docs/README.md#ttl_ms--a-b)", ""),
        ("[index](docs/gone.md)", "page does not exist"),
        ("[index](docs/README.md#gone)", "anchor does not exist"),
        ("![badge](https://example.com/badge.svg)", "from another host"),
    ],
)
def test_only_a_site_without_problems_is_written(markdown: str, problem: str, tmp_path: Path) -> None:
    root = write(tmp_path / "root", {"README.md": f"# Home\n\n{markdown}\n", "docs/README.md": "# `ttl_ms` & a.-b\n"})
    site = tmp_path / "site"
    program = "import sys, pathlib, release.site.__main__ as site; print(site.build(*map(pathlib.Path, sys.argv[1:])))"
    done = subprocess.run(
        [SITE_PYTHON, "-c", program, root, site], cwd=ROOT, capture_output=True, text=True, timeout=HANG_S, check=True
    )
    assert site.exists() == (not problem), done.stdout + done.stderr
    assert problem in done.stdout + done.stderr
