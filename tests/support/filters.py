"""A model of filters, written from the manual, and random records and filters on which to test it."""

import re

from ayder.client import Message

KEYS = ("", "ann", "anna", "an", "Ann", "bob", "eu.ann", "é*")
HEADER_NAMES = ("type", "Type", "typo", "t", "ayder-erased")
HEADER_VALUES = ("", "order.made", "order.", "Order.made", "refund.made", "a*b", "a:b", "a,b", "é", "x" * 300)
FILTERS = (
    {"key": "ann"},
    {"key": "é*"},
    {"key_prefix": "an"},
    {"key_prefix": "nn"},
    {"header": "type:order.*,refund.made"},
    {"header": "TYPE:*"},
    {"header": "type:a*b,a:b,é,order"},
    {"header": "t:a*,xx*"},
    {"header": "type:*.made,x*x*x,*é*,order.*."},
    {"header": "ayder-erased:*"},
    {"key": "ann", "header": "type:*"},
    {"key_prefix": "a", "header": "Type:order.*"},
)


def random_record(random):
    """Return a line of a typed batch."""
    names = random.sample(HEADER_NAMES, random.choice([0, 1, 1, 2, 3]))
    headers = {name: random.choice(HEADER_VALUES) for name in names}
    return {"key": random.choice(KEYS), "headers": headers, "value": f"value {random.randrange(10**6)}"}


def matches(conditions, message):
    """Return whether a record of an unfiltered JSON page meets the conditions of a filter."""
    key, headers = message["key"], message.get("headers") or {}
    is_erased = headers == {"ayder-erased": ""} and not message["value"]
    if is_erased or "ayder-only-for" in headers:
        return False
    if key != conditions.get("key", key) or not key.startswith(conditions.get("key_prefix", "")):
        return False
    if "header" not in conditions:
        return True
    name, values = conditions["header"].split(":", 1)
    pattern = "|".join(re.escape(value).replace(r"\*", ".*") for value in values.split(","))
    return any(re.fullmatch(pattern, value) for own, value in headers.items() if own.lower() == name.lower())


def random_messages(random, count, partitions):
    return [Message(**random_record(random), partition=random.randrange(partitions)) for _ in range(count)]


def check_client(topic, filters):
    """Assert that the client's filtered reads equal list comprehensions over its unfiltered ones."""
    for where in ({}, {"start": -25}, {"start": 5, "partition": [0, 2]}):
        everything = list(topic.read(**where))
        for conditions in filters:
            expected = [
                record
                for record in everything
                if matches(conditions, {"key": record.key.decode(), "headers": record.headers, "value": record.value})
            ]
            found = list(topic.read(**where, **conditions))
            assert list(topic.read(**where, **conditions, limit=2)) == found[:2], (where, conditions)
            if "key" in conditions:  # its partitions are merged in the order of storing, which an unfiltered read does not show
                found.sort(key=lambda record: record.partition)
                expected.sort(key=lambda record: record.partition)
            assert found == expected, (where, conditions)
