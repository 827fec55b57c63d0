"""The Python client of ayder: topics, groups, keys and queries of a node or a cluster.

It imports nothing of the server, so that it can become a package of its own.
"""

from ayder.client.client import AsyncClient, Client
from ayder.client.entries import Change, Entry
from ayder.client.erasures import Erasure
from ayder.client.errors import AyderError, Conflict, Forbidden, Invalid, NotFound, OutcomeUnknown, Refused, Unavailable
from ayder.client.groups import Group, GroupRecord
from ayder.client.keys import Keys
from ayder.client.locks import Lock, LockLost
from ayder.client.plans import Awaits, Blocks, Reply
from ayder.client.producer import Producer
from ayder.client.queues import Job, Queue, Worker
from ayder.client.records import Message, Record
from ayder.client.topics import Receipt, Topic
from ayder.client.transactions import Transaction

__all__ = [
    "AsyncClient", "Awaits", "AyderError", "Blocks", "Change", "Client", "Conflict", "Entry", "Erasure", "Forbidden",
    "Group", "GroupRecord", "Invalid", "Job", "Keys", "Lock", "LockLost", "Message", "NotFound", "OutcomeUnknown", "Producer",
    "Queue", "Receipt", "Record", "Refused", "Reply", "Topic", "Transaction", "Unavailable", "Worker",
]  # fmt: skip
