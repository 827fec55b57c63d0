"""``ayder produce --tombstone``."""

import pytest

from tests.cli.conftest import Cli

pytestmark = pytest.mark.usefixtures("node")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("topic", "arguments", "stdin", "records"),
    [
        ("no-value", ["-k", "ann"], b"", ["ann="]),
        ("value", ["-k", "ann", "{}"], b"", ["ann={}"]),
        ("separator", ["-K", ":"], b"ann:\nbob:\n", ["ann=", "bob="]),
        ("field", ["--key-field", "id"], b'{"id":7}\n', ['7={"id":7}']),
        ("csv", ["--csv", "--key-field", "id"], b"id\n7\n", ['7={"id":7}']),
    ],
)
def test_each_record_gets_the_header(cli: Cli, topic: str, arguments: list[str], stdin: bytes, records: list[str]) -> None:
    assert cli("produce", topic, "-p", "0", "--tombstone", *arguments, stdin=stdin).code == 0

    stored = cli("consume", topic, "--format", r"%k=%v %h\n").lines
    assert stored == [record + ' {"ayder-tombstone":"1"}' for record in records]


@pytest.mark.parametrize(("arguments", "reason"), [(["value"], "needs the key"), (["--json"], "in its input line")])
def test_a_tombstone_without_a_key_flag_is_rejected(cli: Cli, arguments: list[str], reason: str) -> None:
    result = cli("produce", "rejected", "--tombstone", *arguments, stdin=b'{"key":"ann","value":""}\n')

    assert result.code == 2
    assert reason in result.err
    assert "rejected" not in cli("topic", "ls").lines


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["binary", "json"])
def test_a_topic_with_a_schema_accepts_an_empty_tombstone(cli, tmp_path, encoding):
    schema = tmp_path / "row.avsc"
    schema.write_text('{"type":"record","name":"Row","fields":[{"name":"id","type":"long"}]}')
    assert cli("schema", "put", "row", str(schema)).code == 0
    cli("topic", "create", encoding, "--schema", "row", "--encoding", encoding)
    for arguments in (["-k", "ann"], ["-k", "ann", "--encode"], ["-K", ":", "ann:", "bob:"]):
        assert cli("produce", encoding, "--tombstone", *arguments).code == 0
    assert cli("consume", encoding, "--decode", "--format", "%v.").out == b"...."
