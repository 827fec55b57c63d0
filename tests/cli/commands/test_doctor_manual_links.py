"""``ayder doctor`` links each node warning to an existing, relevant manual page."""

from __future__ import annotations

import pytest

from ayder.cli.commands.admin.diagnosis import findings
from ayder.cli.commands.local import manual


@pytest.mark.parametrize(
    ("warning", "page", "about"),
    [
        ("the disk is full: writes are refused, reads and deletions go on", "full-disk", "# Recovering from a full disk"),
        ("the clock of this node is 5 s behind that of the cluster", "clocks", "# Clocks"),
        ("timestamps of new records are 5 s off and cannot be corrected: …", "clocks", "# Clocks"),
        ("leader a: the archive is incomplete until a new snapshot is uploaded: …", "archive", "# Archiving"),
        ("this follower is catching up", "troubleshooting", "# Troubleshooting"),
    ],
)
def test_a_warning_names_its_page(warning: str, page: str, about: str) -> None:
    found = next(findings({"ready": {"reasons": [], "warnings": [warning]}}))
    assert found.mend == f"see `ayder docs {page}`"
    assert manual.find_file(page).read_text(encoding="utf-8").startswith(about)
