"""A model of a topic's records and retention, written from the manual. It shares no code with the node."""

from dataclasses import dataclass, field


@dataclass(eq=False, repr=False)
class Record:
    key: str
    value: str
    partition: int
    offset: int = -1
    stored_at: int = 0
    is_erased: bool = False

    def __repr__(self):
        return f"<{self.key!r} at {self.partition}:{self.offset}, {self.size} bytes{', erased' * self.is_erased}>"

    @property
    def size(self):
        """The size as written. Erasure does not change it."""
        return len(self.key) + len(self.value)

    @property
    def as_read(self):
        return (self.partition, self.offset, *(("", "") if self.is_erased else (self.key, self.value)))


def as_read(message):
    return message["partition"], message["offset"], message["key"], message["value"]


@dataclass
class Partition:
    records: list[Record] = field(default_factory=list)
    end: int = 0
    idempotency_keys: list[tuple[str, int]] = field(default_factory=list)
    """Each key that has been used, with the time."""

    @property
    def start(self):
        return self.end - len(self.records)

    @property
    def size(self):
        return sum(record.size for record in self.records)

    def delete_before(self, offset):
        """Return the deleted records."""
        count = max(0, offset - self.start)
        deleted, self.records = self.records[:count], self.records[count:]
        return deleted


@dataclass
class Log:
    partitions: list[Partition]
    ttl_ms: int = 0
    max_bytes: int = 0

    @classmethod
    def of(cls, count, **limits):
        return cls([Partition() for _ in range(count)], **limits)

    @property
    def records(self):
        return [record for partition in self.partitions for record in partition.records]

    def append(self, record, now):
        partition = self.partitions[record.partition]
        record.offset, record.stored_at = partition.end, now
        partition.records.append(record)
        partition.end += 1

    def enforce_retention(self, now):
        """Keep the newest records of each partition that are within both limits, and return how many were deleted."""
        deleted = 0
        for partition in self.partitions:
            size = partition.size
            while partition.records:
                oldest = partition.records[0]
                is_too_old = self.ttl_ms and oldest.stored_at < now - self.ttl_ms
                if not is_too_old and not 0 < self.max_bytes < size:
                    break
                size -= partition.records.pop(0).size
                deleted += 1
        return deleted

    def described(self):
        return [(one.start, one.end, one.size) for one in self.partitions]


def described(topic):
    """Return the part of a topic's description that ``Log.described`` models."""
    return [(one["log_start_offset"], one["high_watermark"], one["bytes"]) for one in topic["partitions"]]
