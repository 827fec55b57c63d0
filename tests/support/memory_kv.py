"""The KV store for a state machine in a test."""

from ayder.kv.state_machine import KvStateMachine
from ayder.storage.memory.kv import MemoryKv


def memory_kv():
    return KvStateMachine(MemoryKv())
