"""Builds logs in each form, and fetches copies of their lost records from one another."""

import random
from contextlib import suppress

import attrs

from ayder.model.erasure import Mask
from ayder.model.errors import CorruptLog
from ayder.storage.interface import Packing
from ayder.storage.segments.record_copy import copy_records
from ayder.storage.segments.segment import segment_name
from tests.storage.modelled_log import OPTIONS, Log

FORMS = ("plain", "compacted", "packed")


def log_in_form(form, seed=1, *, segment_blocks=40, wrap=lambda disk: disk):
    """Return a log of 120 runs. The records depend only on ``seed``."""
    log = Log(wrap, attrs.evolve(OPTIONS, segment_blocks=segment_blocks)).fill(random.Random(seed), 120 // segment_blocks)
    log.store.set_packing(Packing(is_on=form == "packed"))
    for segment_id in log.sealed if form != "plain" else ():
        log.store.rewrite_segment(segment_id, log.starts)
    return log


def content(log, segment_id):
    return log.disk.inodes[log.disk.names[f"/d/{segment_name(segment_id)}"]]


def restart(log, *, is_packing=True):
    log.store.close()
    log.store = log.open(log.files)
    log.store.set_packing(Packing(is_on=is_packing))


def copies_for(log, segment_id, *peers):
    copies = {}
    for lost in log.store.lost_records(segment_id, log.starts):
        copies[lost], first = [], lost.first
        while first < lost.stop:
            copies[lost].append(first_copy(peers, lost._replace(first=first)))
            first = copies[lost][-1].stop
    return copies


def first_copy(peers, wanted):
    for peer in peers:
        with suppress(CorruptLog):
            if (copy := copy_records(peer.store, wanted, Mask())) is not None:
                return copy
    raise AssertionError(f"no peer has {wanted}")
