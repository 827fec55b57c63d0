"""Print the records of a binary page, whose format is described in docs/reference/http/reading.md.

curl -H 'Authorization: Bearer dev' -H 'Accept: application/octet-stream' -o page.bin 127.0.0.1:1109/broker/topics/orders/records
python read_page.py page.bin
"""

import io
import struct
import sys
from collections.abc import Iterator
from pathlib import Path

HAS_KEYS, HAS_HEADERS, HAS_TIMESTAMPS = 1, 2, 4


def unpack(source: io.BytesIO, layout: str) -> tuple[int, ...]:
    return struct.unpack(layout, source.read(struct.calcsize(layout)))


def frame_records(frame: io.BytesIO) -> Iterator[tuple[int, int, bytes, bytes]]:
    """Yield the offset, timestamp, key and value of each record in a frame, which starts after its length."""
    _partition, base_offset, log_time_ms, count, flags, gap = unpack(frame, "<IQqIBBxx")
    values_start, keys_start, headers_start = unpack(frame, "<III")
    value_ends = unpack(frame, f"<{count}I")
    key_ends = unpack(frame, f"<{count}I") if flags & HAS_KEYS else (keys_start,) * count
    header_ends = unpack(frame, f"<{count}I") if flags & HAS_HEADERS else (headers_start,) * count
    timestamps = unpack(frame, f"<{count}q") if flags & HAS_TIMESTAMPS else (-1,) * count
    keys = frame.read(key_ends[-1] - keys_start)
    frame.read(header_ends[-1] - headers_start)  # this example skips the headers
    values = frame.read()

    key_start = value_start = 0
    for index in range(count):
        key_end, value_end = key_ends[index] - keys_start, value_ends[index] - values_start
        timestamp_ms = log_time_ms if timestamps[index] == -1 else timestamps[index]
        yield base_offset + index, timestamp_ms, keys[key_start:key_end], values[value_start:value_end]
        key_start, value_start = key_end, value_end + gap


def main() -> None:
    with Path(sys.argv[1]).open("rb") as page:
        while length := page.read(4):
            frame = io.BytesIO(page.read(int.from_bytes(length, "little")))
            for offset, _timestamp_ms, key, value in frame_records(frame):
                print(offset, key, value)


if __name__ == "__main__":
    main()
