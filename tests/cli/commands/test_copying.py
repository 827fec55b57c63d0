"""Copying a topic with ``ayder consume -o json | ayder produce --json``."""

import pytest

pytestmark = pytest.mark.usefixtures("node")
KEYED = b"".join(b"%c:1\n" % key for key in b'abcdef"\xff')


def places(cli, topic):
    return set(cli("consume", topic, "--format", r"%k %p\n").out.splitlines())


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--once", "copy")])
def test_redriven_copies_are_left_out(cli, flags):
    source, copy = f"copy.source{len(flags)}", f"copy.target{len(flags)}"
    cli("produce", source, "-p", "0", "-H", "note=ayder-only-for", "a", "b")
    cli("queue", "set", source, "g", "--attempts", "1", "--dead-letter", f"{source}.dead")
    cli("work", source, "g", "--drain", "--", "false")
    cli("queue", "redrive", source, "g")
    result = cli("produce", copy, "--json", "--batch", "3", *flags, stdin=cli("consume", source, "-o", "json").out)
    assert result.code == 0 and "left out 2 records" in result.err
    assert cli("consume", copy).lines == ["a", "b"]


@pytest.mark.sampled
@pytest.mark.parametrize("count", [2, 3, 8])
@pytest.mark.parametrize("flags", [(), ("--repartition",), ("--once", "copy")])
def test_later_records_go_to_the_partition_of_their_keys_copies(cli, count, flags):
    source, copy = f"keys.source{count}{len(flags)}", f"keys.target{count}{len(flags)}"
    cli("topic", "new", source, "-p", "3")
    cli("topic", "new", copy, "-p", str(count))
    cli("produce", source, "-K", ":", stdin=KEYED)
    assert cli("produce", copy, "--json", *flags, stdin=cli("consume", source, "-o", "json").out).code == 0
    assert len(places(cli, copy)) == 8
    cli("produce", copy, "-K", ":", stdin=KEYED)
    assert len(places(cli, copy)) == 8


@pytest.mark.parametrize(("kind", "flags"), [("-p", ("--keep-partitions",)), ("--priorities", ())])
def test_keyed_records_keep_their_partition_on_request_or_as_their_priority(cli, kind, flags):
    source, copy = f"kept.source{len(flags)}", f"kept.target{len(flags)}"
    cli("topic", "new", source, "-p", "3")
    cli("topic", "new", copy, kind, "3")
    cli("produce", source, "-p", "2", "-K", ":", stdin=KEYED)
    cli("produce", copy, "--json", *flags, stdin=cli("consume", source, "-o", "json").out)
    assert places(cli, copy) == places(cli, source)
