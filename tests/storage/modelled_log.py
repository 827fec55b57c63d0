"""A log store with random records, and a model of what it must return."""

from collections import defaultdict
from typing import NamedTuple

from ayder.model.commands import RUN, decode_block, encode_block
from ayder.model.entries import EntryKind, LogEntry
from ayder.model.erasure import ERASED_HEADERS, Erasure, Mask
from ayder.model.owners import digest_of
from ayder.model.records import Record, partition_uid
from ayder.model.runs import Run, encode_headers, encode_records
from ayder.model.sizes import RunSizes
from ayder.storage.aof import AofLogStore, AofOptions
from ayder.storage.interface import JoinedRead, Packing, RunEntry
from tests.support.disks import RecordingFiles
from tests.support.stored_bytes import revealed

OPTIONS = AofOptions(segment_blocks=40, preallocate_bytes=0, reserve_bytes=0)
UIDS = [partition_uid(1, number) for number in range(3)]
SALT = b"s" * 16


class Stored(NamedTuple):
    value: bytes
    key: bytes
    headers: bytes
    timestamp_ms: int
    log_time_ms: int
    position: int


class Log:
    """A log store on a recorded disk, and the records that it must return."""

    def __init__(self, wrap=lambda disk: disk, options=OPTIONS):
        self.disk = RecordingFiles()
        self.files, self.options = wrap(self.disk), options
        self.records = defaultdict(list)
        self.positions = dict.fromkeys(UIDS, 0)
        self.starts = dict.fromkeys(UIDS, 0)
        self.now_ms = 1000
        self.store = self.open(self.files)

    def open(self, files):
        store = AofLogStore.open("/d", self.options, monotonic_ns=lambda: 0, files=files)
        store.set_packing(Packing(is_on=True))
        return store

    def write(self, uid, records, *, missing_bytes=0):
        data = encode_records(1, uid & 0xFFFF, records, retry_identity=b"p" * 20)
        payload = encode_block([(RUN, data)])
        (placement,) = self.store.append([LogEntry(self.store.last_index + 1, 1, EntryKind.BLOCK, self.now_ms, payload)], None)
        ((_, at, length, _),) = decode_block(payload)
        entry = RunEntry(len(self.records[uid]), len(records), self.positions[uid], self.now_ms, placement.position + at, length)
        self.store.note_run(placement.segment_id, uid, entry)
        for record in records:
            own_ms = -1 if record.timestamp_ms is None else record.timestamp_ms
            self.records[uid].append(
                Stored(record.value, record.key, record.headers or b"", own_ms, self.now_ms, self.positions[uid])
            )
            self.positions[uid] += len(record.key) + len(record.value)
        self.positions[uid] += missing_bytes
        if self.store.segments()[-1].last_index - self.store.segments()[-1].first_index + 1 == self.options.segment_blocks:
            self.seal()

    def seal(self):
        segment_id = self.store.segments()[-1].segment_id
        self.store.end_segment()
        self.store.idle()
        self.store.seal(segment_id, {uid: len(self.records[uid]) for uid in UIDS})

    def fill(self, choose, segments):
        for _ in range(segments * self.options.segment_blocks):
            self.now_ms += choose.choice((0, 0, 1, 700, 1 << 33))
            self.write(choose.choice(UIDS), [random_record(choose) for _ in range(choose.choice((1, 1, 1, 1, 3, 25)))])
        return self

    @property
    def sealed(self):
        return [info.segment_id for info in self.store.segments() if info.sealed]

    def erase(self, key):
        """Return the mask of an erasure, and expect its result from now on."""
        for records in self.records.values():
            records[:] = [r._replace(value=b"", key=b"", headers=ERASED_HEADERS) if r.key == key else r for r in records]
        return Mask([Erasure(1, 1, SALT, (digest_of(SALT, key),), {uid: len(self.records[uid]) for uid in UIDS})])

    def check(self, store=None, *, searches=True):
        store = store or self.store
        assert store.verify() == []
        for uid, start in self.starts.items():
            expected = self.records[uid]
            assert read_all(store, uid, start) == expected[start:]
            for offset in range(start, len(expected), 7) if searches else ():
                record = expected[offset]
                by_offset = store.find_run(uid, offset)
                assert by_offset.base_offset <= offset < by_offset.base_offset + by_offset.count
                assert (by_offset.log_time_ms, by_offset.bytes_before) == expected[by_offset.base_offset][-2:]
                for time_ms in (record.log_time_ms, record.log_time_ms + 1):
                    first = next((n for n in range(start, len(expected)) if expected[n].log_time_ms >= time_ms), None)
                    by_time = store.find_time(uid, time_ms)
                    assert (by_time and max(start, by_time.base_offset)) == first
                last = max(n for n, other in enumerate(expected) if other.position <= record.position)
                by_bytes = store.find_bytes(uid, record.position)
                assert by_bytes.base_offset <= last < by_bytes.base_offset + by_bytes.count

    def holds(self, text):
        return any(text in revealed(data) for data in self.disk.tree().values())


def random_record(choose):
    value = choose.choice(
        (b"", b"value %d " % choose.randrange(99) * choose.randrange(9), choose.randbytes(choose.randrange(300)))
    )
    key = choose.choice((b"", b"", b"key %d." % choose.randrange(6)))
    headers = encode_headers([("h", b"%d" % choose.randrange(9))]) if choose.random() < 0.2 else b""
    return Record(value, key, headers, choose.choice((0, 5, (1 << 53) - 1)) if choose.random() < 0.1 else None)


def read_all(store, uid, start):
    records = []
    while reads := store.read_runs(uid, start + len(records), max_records=50, max_bytes=3000):
        for read in reads:
            run, first = Run(read.data), start + len(records) - read.entry.base_offset
            assert 0 <= first < run.count == read.entry.count
            log_times = read.log_times if isinstance(read, JoinedRead) else [read.entry.log_time_ms] * run.count
            timestamps = [max(-1, time_ms) for time_ms in run.timestamps(0, run.count) or [-1] * run.count]
            positions = [read.entry.bytes_before + RunSizes(run, 0).until(n) for n in range(run.count)]
            columns = run.values(0, run.count), run.keys(0, run.count), run.headers(0, run.count)
            records += list(map(Stored, *columns, timestamps, log_times, positions))[first:]
    return records
