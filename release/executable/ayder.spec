# PyInstaller's description of the single executable. It is Python code, which ./build runs in its working directory.
import runpy
import sys
from pathlib import Path

from PyInstaller.utils.hooks import collect_data_files, collect_submodules, copy_metadata

NOTICES = "THIRD-PARTY-NOTICES.txt"
IMPORTED_BY_NAME = ("ayder", "fastavro", "google.protobuf", "obstore")

found = Analysis(
    [f"{SPECPATH}/main.py"],
    binaries=[(f"{sys.prefix}/bin/protoc", "bin")],
    datas=[
        (f"{sys.prefix}/include/google", "include/google"),
        *collect_data_files("ayder"),
        *collect_data_files("tzdata"),
        *copy_metadata("ayder"),
    ],
    hiddenimports=[module for package in IMPORTED_BY_NAME for module in collect_submodules(package)],
    # ayder does not use readline, whose library is under the GPL.
    excludes=["ayder.storage.testing", "readline", "setuptools", "tkinter"],
)

# Only the analysis knows which of the system's libraries are bundled.
libraries = [source for _, source, kind in found.binaries if kind == "BINARY" and not source.startswith(sys.prefix)]
notices = runpy.run_path(f"{SPECPATH}/../notices.py")["notices"]
notices_file = Path(NOTICES).absolute()
notices_file.write_text(notices(libraries), encoding="utf-8")
found.datas.append((f"ayder/manual/{NOTICES}", str(notices_file), "DATA"))

EXE(PYZ(found.pure), found.scripts, found.binaries, found.datas, [("X utf8", None, "OPTION")], name="ayder")
