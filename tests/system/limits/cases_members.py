"""Cases for the members of a group, and for the consumers that do not share."""

from __future__ import annotations

from tests.system.limits.generator import NAME, PRODUCE_BODY, OneOf, Range, Request, case

MEMBER = "/broker/groups/{group}/members/{member}"
GROUP_TOPIC = "/broker/groups/{group}/topics/{topic}"
NAMES = Range(NAME, 8)
TOPIC_PARTITIONS = 1024
SET_PARTITIONS = 8192
"""The most partitions that one member can read."""
OPERATIONS = 10_000


def member_path(api, group=8, member=8):
    return MEMBER.format(group=api.name(group), member=api.name(member))


def joined(api, topic, member=8):
    """Join a new group as its only member. Return the group's name and the ``member`` field of its commits."""
    group = api.name()
    return group, api.ok("PUT", MEMBER.format(group=group, member=api.name(member)), {"topics": topic})["member"]


def has_partitions(count):
    def verify(response):
        assert sum(map(len, response["partitions"].values())) == count

    return verify


@case(f"PUT {MEMBER}", group=NAMES, member=NAMES, patterns=Range(32, minimum=1), partitions=OneOf(1, TOPIC_PARTITIONS))
def join(api, group, member, patterns, partitions):
    names = [api.shared_topic(partitions), *(f"*{api.name(NAME - 2)}*" for _ in range(patterns))]
    return Request(member_path(api, group, member), {"topics": ",".join(names[:patterns])}, verify=has_partitions(partitions))


@case(f"PUT {MEMBER}", partitions=OneOf(2, SET_PARTITIONS, SET_PARTITIONS + 1))
def join_several_topics(api, partitions):
    def verify(response):
        has_partitions(min(partitions, SET_PARTITIONS))(response)
        assert ("waiting" in response) == (partitions > SET_PARTITIONS)

    api.clean_up()  # with the topics of the earlier probes, there could be more than ``MAX_TOPICS``
    sizes = [min(TOPIC_PARTITIONS, partitions - before) for before in range(0, partitions, TOPIC_PARTITIONS)]
    topics = ",".join(map(api.topic, sizes))
    return Request(member_path(api), {"topics": topics}, verify=verify)


@case(f"PUT {MEMBER}", heavy=True, topics=OneOf(8, 64), others=OneOf(0, 100), are_alike=OneOf(True, False))
def heartbeat_that_divides_everything(api, topics, others, are_alike):
    """The member holds all partitions, and has just been joined by others. Unless they are alike, each reads other topics."""
    api.clean_up()  # with the topics of the earlier probes, there would be more than ``MAX_TOPICS``
    prefix = api.name()
    names = [f"{prefix}-{number}-".ljust(NAME, "_") for number in range(topics)]
    for name in names:
        api.ok("POST", "/broker/topics", {"name": name, "partitions": SET_PARTITIONS // topics})
    path = f"/broker/groups/{api.name(NAME)}/members/"
    first = api.ok("PUT", f"{path}first", {"topics": f"{prefix}-*"})
    for number in range(others):
        listed = f"{prefix}-*" if are_alike else ",".join(api.chance.sample(names, min(topics, 32)))
        api.ok("PUT", f"{path}{number}", {"topics": listed})
    api.ok("DELETE", f"{path}0")
    body = {"topics": f"{prefix}-*", "sequence": first["sequence"], "holds": first["assignment"]}
    return Request(f"{path}first", body)


@case(f"DELETE {MEMBER}", group=NAMES, member=NAMES, partitions=OneOf(1, TOPIC_PARTITIONS))
def leave(api, group, member, partitions):
    group_name = api.name(min(group, NAME))
    member_name = api.name(min(member, NAME))
    api.ok("PUT", MEMBER.format(group=group_name, member=member_name), {"topics": api.shared_topic(partitions)})
    return Request(MEMBER.format(group=group_name.ljust(group, "_"), member=member_name.ljust(member, "_")))


@case("POST /broker/groups/{group}/start", group=NAMES, partitions=OneOf(1, TOPIC_PARTITIONS))
def start(api, group, partitions):
    def verify(response):
        assert response["committed"]

    body = {"topics": api.shared_topic(partitions, records=1), "default_from": "latest"}
    return Request(f"/broker/groups/{api.name(group)}/start", body, verify=verify)


@case(f"PUT {GROUP_TOPIC}", group=NAMES, dead_letter=NAMES, partitions=OneOf(1, TOPIC_PARTITIONS))
def set_dead_letter(api, group, dead_letter, partitions):
    path = GROUP_TOPIC.format(group=api.name(group), topic=api.shared_topic(partitions))
    return Request(path, {"dead_letter": api.name(dead_letter)})


@case(f"DELETE {GROUP_TOPIC}", partitions=OneOf(1, TOPIC_PARTITIONS))
def remove_topic(api, partitions):
    group = api.name(NAME)
    topic = api.shared_topic(partitions, records=1)
    api.ok("POST", f"/broker/groups/{group}/start", {"topics": topic, "default_from": "latest"})
    return Request(GROUP_TOPIC.format(group=group, topic=topic))


@case("POST /broker/transaction", body_limit=PRODUCE_BODY, reason=Range(1024, 8, minimum=1))
def commit_with_dead_letter(api, reason):
    group = api.name(NAME)
    topic = api.shared_topic(records=1)
    api.ok("PUT", GROUP_TOPIC.format(group=group, topic=topic), {"dead_letter": api.topic(1)})
    failure = {"attempts": 1, "reason": "é" * reason}
    commit = {"topic": topic, "group": group, "partition": 0, "offset": 0, "dead_letter": failure}
    return Request("/broker/transaction", {"operations": [{"commit": commit}]})


@case("POST /broker/commit", body_limit=PRODUCE_BODY, member=OneOf(8, NAME), is_set=OneOf(False, True))
def commit_as_member(api, member, is_set):
    topic = api.shared_topic(TOPIC_PARTITIONS, records=1)
    path = f"/broker/records?topics={topic}&" if is_set else f"/broker/topics/{topic}/records?"
    cursor = api.get(f"{path}limit=10000")["next_cursor"]
    group, committer = joined(api, topic, member)

    def verify(response):
        assert not response["ignored"]

    body = {"group": group, "cursor": cursor, "member": committer}
    return Request("/broker/commit", body if is_set else body | {"topic": topic}, verify=verify)


@case("POST /broker/commit", body_limit=PRODUCE_BODY, name=OneOf(8, NAME, NAME + 1), partitions=OneOf(1, 1024, 1025))
def commit_as_unshared_consumer(api, name, partitions):
    """A header beyond the limits is ignored."""
    group = api.name()
    listed = ",".join(str(9999 - number) for number in range(partitions))
    body = {"topic": api.shared_topic(records=1), "group": group, "partition": 0, "offset": 0}
    return Request("/broker/commit", body, {"Ayder-Consumer": f"{api.name(name)};group={group};partitions={listed}"})


@case("POST /broker/transaction", body_limit=PRODUCE_BODY, heavy=True, groups=OneOf(1, OPERATIONS // TOPIC_PARTITIONS))
def transaction_of_members(api, groups):
    topic = api.shared_topic(TOPIC_PARTITIONS, records=1)
    operations = [
        {"commit": {"topic": topic, "group": group, "partition": partition, "offset": 0, "member": committer}}
        for group, committer in [joined(api, topic, NAME) for _ in range(groups)]
        for partition in range(TOPIC_PARTITIONS)
    ]
    return Request("/broker/transaction", {"operations": operations})
