"""``ayder produce --delay``."""

import pytest

pytestmark = pytest.mark.usefixtures("node")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("topic", "arguments", "stdin", "count"),
    [
        ("one", ["a"], b"", 1),
        ("several", ["a", "b"], b"", 2),
        ("input", [], b"a\nb\n", 2),
        ("lines", ["--lines"], b"a\n\xff\n", 2),
        ("csv", ["--csv"], b"id\n7\n", 1),
        ("file", ["--file", __file__], b"", 1),
    ],
)
def test_each_record_is_delayed(cli, topic, arguments, stdin, count):
    assert cli("produce", topic, "--delay", "1h30m", *arguments, stdin=stdin).code == 0
    assert cli("consume", topic, "--format", r"%h\n").lines == ['{"ayder-deliver-after-ms":"5400000"}'] * count


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("arguments", "code"), [(["soon"], 2), (["1s", "--json"], 2), (["1s", "-H", "Ayder-Deliver-After-Ms=5"], 2), (["999w"], 1)]
)
def test_a_delay_that_cannot_apply_stores_nothing(cli, arguments, code):
    assert cli("produce", "rejected", "--delay", *arguments, stdin=b'{"value":"v"}\n').code == code
    assert "rejected" not in cli("topic", "ls").lines
