"""A marker for tests that cannot run against a compiled build (``make dist COMPILED=1``)."""

import pytest

from ayder.model import runs

interpreted_only = pytest.mark.skipif(
    not runs.__file__.endswith(".py"), reason="replaces a part of a compiled module, which its compiled callers would not notice"
)
