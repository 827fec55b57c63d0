"""The attributes that a ``Job`` has for tasks."""

from __future__ import annotations

from functools import cached_property

from ayder.client.records import Record

MAX_SHOWN_LENGTH = 200


class TaskFields:
    """A base class of ``Job``. In a plain queue, the attributes keep these defaults."""

    record: Record
    task_name: str = ""
    """The name of the job's task."""
    result_id: str = ""
    """The ``Result.id`` of a task's job."""
    is_eager: bool = False
    """Whether the task runs in eager mode, within the call of ``enqueue``."""
    tenant: str | None = None
    """The tenant that a task's job was enqueued for, if any."""
    is_in_shared_loop: bool = False
    """Whether the task's thread has passed a coroutine to the event loop, and can therefore cancel it. For internal use."""

    @cached_property
    def label(self) -> str:
        """The ``log_name``, unless the program has assigned a label of its own."""
        return self.log_name

    @property
    def log_name(self) -> str:
        """The job's name in log messages. For internal use."""
        place = f"job {self.record.partition}:{self.record.offset} of topic {self.record.topic}"
        return f"{shown(self.task_name)} ({place})" if self.task_name else place


def shown(text: str, max_length: int = MAX_SHOWN_LENGTH) -> str:
    """Escape and shorten text from a record, which could otherwise forge lines of a log, or fill it."""
    escaped = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text[: max_length + 1])
    return escaped if len(escaped) <= max_length else escaped[:max_length] + "..."
