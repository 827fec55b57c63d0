"""Reusing a header block never changes the bytes that a client gets."""

from random import Random

import hpack

from ayder.http.connection.http2_frames import _Encoder


def test_the_encoder_agrees_with_hpack_through_evictions_and_changes_of_the_table_size():
    random = Random(0)
    ours = _Encoder()
    reference = hpack.Encoder()
    for _ in range(100):
        fields = [(b":status", b"200"), (b"date", b"%d" % random.randrange(3)), (b"content-length", b"%d" % random.randrange(3))]
        for _ in range(random.randrange(1, 6)):
            if random.random() < 0.1:
                ours.header_table_size = reference.header_table_size = random.choice([0, 50, 150, 4096])
            assert ours.encode(iter(fields)) == reference.encode(fields)
