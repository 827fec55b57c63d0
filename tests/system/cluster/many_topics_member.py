"""A member of ``test_many_topics.py``: ``python many_topics_member.py KIND LEDGER``."""

import sys

from ayder.client import Client

with Client() as client, open(sys.argv[2], "a", buffering=1) as ledger:

    def handle(record):
        ledger.write(f"{sys.argv[1]} {record.topic} {record.partition} {record.offset}\n")

    client.group("ledger").consume("tenant.*", handle, commit_interval=600)
