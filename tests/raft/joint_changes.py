"""A check of joint consensus that the quorum tests and the mutants share."""

import pytest

from ayder.raft.membership import Membership


def check_joint_changes() -> None:
    """Going from one voter to three and back never passes through two, so neither half has an even size."""
    alone = Membership(voters=("a",), learners=("b", "c"))
    joint = alone.promoting("b", "c")
    assert joint == Membership(voters=("a", "b", "c"), outgoing=("a",)) and joint.settled().voters == ("a", "b", "c")
    back = joint.settled().removing("b", "c")
    assert back == Membership(voters=("a",), outgoing=("a", "b", "c")) and back.settled() == Membership(voters=("a",))
    mixed = Membership(voters=("a", "b"), learners=("c", "d")).removing("b", "c")
    assert mixed == Membership(voters=("a",), outgoing=("a", "b"), learners=("d",))
    for wrong in (
        lambda: alone.promoting("b", "x"), lambda: alone.removing("b", "x"), lambda: alone.removing("a"),
        lambda: joint.settled().removing("a", "b", "c"),
    ):  # fmt: skip
        with pytest.raises(ValueError, match=r"is not|cannot"):
            wrong()
