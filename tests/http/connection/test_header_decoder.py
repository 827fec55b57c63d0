"""The decoder that reuses repeated header blocks agrees with that of ``hpack``."""

from itertools import product

from hpack import Decoder, HPACKError

from ayder.http.connection.http2_frames import _Decoder

NEWEST, SECOND_NEWEST = b"\xbe", b"\xbf"
ADD_A, ADD_B = b"\x40\x01a\x011", b"\x40\x01b\x012"
ROOM_FOR_ONE, ROOM_FOR_TWO = b"\x3f\x09", b"\x3f\x31"
BLOCKS = (NEWEST, SECOND_NEWEST, ADD_A, NEWEST + ADD_B, ROOM_FOR_ONE, ROOM_FOR_TWO + ADD_A)


def decoded(decoder, blocks):
    try:
        return [decoder.decode(block, raw=True) for block in blocks]
    except HPACKError as error:
        return type(error)


def test_every_short_sequence_of_blocks_is_decoded_alike():
    for blocks in product(BLOCKS, repeat=4):
        assert decoded(_Decoder(), blocks) == decoded(Decoder(), blocks), blocks
