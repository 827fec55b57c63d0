"""Print the licence notices of Python and of every package in its environment: ``python release/notices.py``.

The builds of the single executable and of the image run this in their own environments, so it needs only the standard library.
"""

import platform
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from importlib.metadata import Distribution, distributions
from pathlib import Path

INTRODUCTION = """\
Third-party notices

This build of ayder contains, or was made with, the software below. These licences do not apply to ayder itself.

crc32c is under the GNU Lesser General Public License (LGPL), version 2.1 or later. ayder loads it, unmodified, as a shared
library. Its entry below has the address of its source code.
"""
NOTICE_FILE = re.compile(r"licen[cs]e|copying|notice|authors", re.IGNORECASE)
FIELDS = ("License-Expression", "License", "Author", "Home-page", "Project-URL")
COMMON_LICENCE = re.compile(r"/usr/share/common-licenses/[\w.-]*\w")
"""How Debian's copyright files refer to the text of a licence."""


def notices(libraries: Iterable[str] = ()) -> str:
    """Return the notices of this environment, and of the system's shared ``libraries`` that a build copies."""
    packages = {package.name.lower(): package for package in distributions() if package.name != "ayder"}
    python_licence = Path(sysconfig.get_path("stdlib"), "LICENSE.txt")
    sections = [
        INTRODUCTION,
        section(f"Python {platform.python_version()}", read(python_licence)),
        *(package_notice(packages[name]) for name in sorted(packages)),
        *library_notices(libraries),
    ]
    return "\n".join(sections)


def package_notice(package: Distribution) -> str:
    """Return a package's declared licence, its addresses and its licence files. Exit if it has no licence at all."""
    facts = [f"{field}: {value}" for field in FIELDS for value in package.metadata.get_all(field, [])]
    facts += [value for value in package.metadata.get_all("Classifier", []) if value.startswith("License ::")]
    files = [file for file in package.files or () if file.parts[0].endswith(".dist-info") and NOTICE_FILE.search(str(file))]
    texts = [f"--- {file.name} ---\n\n{read(Path(file.locate()))}" for file in files]
    if not texts:
        if not any(fact.startswith("License") for fact in facts):
            sys.exit(f"{package.name} declares no licence, so it cannot be distributed")
        texts = ["The package includes no licence file. See its source code for the text."]
    return section(f"{package.name} {package.version}", "\n\n".join(["\n".join(facts), *texts]))


def library_notices(libraries: Iterable[str]) -> Iterator[str]:
    """Yield the copyright file of each library, and then the licences to which those files refer."""
    common_licences = set()
    for library in sorted(map(Path, libraries)):
        text = debian_copyright(library)
        if text is None:
            sys.stderr.write(f"warning: found no licence notice for {library}; supply it when you distribute this build\n")
            text = "Copied from the system on which this build was made, where no notice was found."
        common_licences.update(COMMON_LICENCE.findall(text))
        yield section(library.name, text)
    for path in sorted(map(Path, common_licences)):
        if path.exists():
            yield section(str(path), read(path))


def debian_copyright(library: Path) -> str | None:
    dpkg = shutil.which("dpkg-query")
    if dpkg is None:
        return None
    pattern = f"*/{library.parent.name}/{library.name}"  # dpkg may know the file under /lib or under /usr/lib
    owner = subprocess.run([dpkg, "--search", pattern], capture_output=True, text=True, check=False).stdout  # noqa: S603
    path = Path("/usr/share/doc", owner.partition(":")[0], "copyright")
    return read(path) if path.exists() else None


def section(title: str, text: str) -> str:
    return f"{'=' * 80}\n{title}\n{'=' * 80}\n\n{text.strip()}\n"


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace")


if __name__ == "__main__":
    sys.stdout.buffer.write(notices().encode())
