"""The client's tarball, its types, and the copy that a node serves.

``languages/test_languages.py`` compiles ``usage.ts`` and the examples with ``tsc --strict``, because it has installed TypeScript.
"""

import json
import shutil
import urllib.request

import pytest

import ayder
from ayder.http.handlers.shared.module_bundle import bundle
from release.npm_package import pack
from tests.system.docs.pages import ROOT
from tests.system.javascript.programs import HERE, run


def test_the_package_has_the_version_of_the_release_and_no_dependencies():
    manifest = json.loads((ROOT / "package.json").read_text())
    assert manifest["version"] == ayder.__version__
    assert not [name for name in manifest if name.lower().endswith("dependencies")]


def test_the_modules_have_no_top_level_name_in_common(tmp_path):
    (tmp_path / "ayder.mjs").write_text(bundle(ROOT / "ayder/javascript/ayder.js"))
    program = "console.log(Object.keys(await import('./ayder.mjs')).join())"
    assert run("node", "--input-type=module", "--eval", program, cwd=tmp_path) == "AyderError,PermanentError,connect\n"


@pytest.mark.slow
def test_the_served_module_works_by_itself(url, tmp_path):
    with urllib.request.urlopen(f"{url}/ayder.js") as response:
        (tmp_path / "ayder.mjs").write_bytes(response.read())
    program = "import { connect } from './ayder.mjs'; console.log((await connect().publish('served', 'a')).offset)"
    assert run("node", "--input-type=module", "--eval", program, cwd=tmp_path, AYDER_URL=url, AYDER_TOKEN="dev") == "0n\n"


@pytest.mark.slow
def test_npm_installs_the_tarball(tmp_path):
    (tmp_path / "package.json").write_text("{}")
    run("npm", "install", "--offline", "--no-audit", pack(tmp_path / "dist"), cwd=tmp_path)
    program = "console.log(Object.keys(await import('ayder')).join())"
    assert run("node", "--input-type=module", "--eval", program, cwd=tmp_path) == "AyderError,PermanentError,connect\n"


@pytest.mark.soak
def test_the_types_fit_the_code_and_need_no_other_package(tmp_path):
    for name in ("package.json", "package-lock.json"):  # they pin TypeScript
        shutil.copy(ROOT / "examples" / "node" / "generated" / name, tmp_path)
    run("npm", "install", "--prefer-offline", "--ignore-scripts", "--no-audit", pack(tmp_path / "dist"), cwd=tmp_path)
    tsc = (tmp_path / "node_modules" / "typescript" / "bin" / "tsc", "--noEmit", "--module", "nodenext", "--skipDefaultLibCheck")

    shutil.copy(HERE / "usage.ts", tmp_path)
    run("node", *tsc, "--strict", "--typeRoots", "none", "usage.ts", cwd=tmp_path)

    source = shutil.copytree(tmp_path / "node_modules" / "ayder" / "ayder" / "javascript", tmp_path / "source")
    run("node", *tsc, "--checkJs", "--skipLibCheck", "--lib", "esnext", source / "ayder.js", cwd=tmp_path)
