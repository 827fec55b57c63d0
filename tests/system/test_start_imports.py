"""A node starts without the libraries that only some features need."""

import subprocess
import sys

import pytest


@pytest.mark.slow
def test_they_are_not_imported():
    check = "import sys, ayder.http.serve; assert not {'fastavro', 'h11'} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", check], check=True)
