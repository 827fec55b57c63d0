"""Checker for cluster histories: the single-node rules for linearizable operations, and weaker rules for local reads.

A local read may be stale, so it is exempt from the freshness rule (L9) and the position rules (L11, T2). It must not return a
record that was rejected or never sent (L5, L6), disagree with another read (L3) or skip offsets (L7). A node's local reads
must also be monotonic until it restarts (C-4).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from tests.system.chaos.checker import RULES, Anomaly, no_phantoms, offsets_are_dense, reads_agree, rejected_writes_are_absent
from tests.system.chaos.history import Completion, Event, FinalPartition, Invocation, Page, ProcessEvent, Read
from tests.system.chaos.operations import LogOperations
from tests.system.cluster.clients import LOCAL, STARTS

__all__ = ["check_cluster", "local_reads_are_monotonic", "nodes_agree", "one_leader_a_term"]

RULES_OF_ALL_READS = (rejected_writes_are_absent, no_phantoms, reads_agree, offsets_are_dense)


def check_cluster(events: Iterable[Event]) -> list[Anomaly]:
    """Return all anomalies in a complete history."""
    events = list(events)
    local = {event.id for event in events if isinstance(event, Invocation) and event.client.startswith(LOCAL)}
    linearizable = LogOperations([event for event in events if getattr(event, "id", None) not in local])
    everything = LogOperations(events)
    strict = [anomaly for rule in RULES for anomaly in rule(linearizable)]
    loose = [anomaly for rule in RULES_OF_ALL_READS for anomaly in rule(everything)]
    return [*strict, *(anomaly for anomaly in loose if anomaly not in strict), *local_reads_are_monotonic(events)]


def local_reads_are_monotonic(events: Iterable[Event]) -> Iterator[Anomaly]:
    """C-4: local reads are monotonic, except across a restart, when the node has to reapply committed entries."""
    asked: dict[int, tuple[str, str, int]] = {}
    ends: dict[str, dict[tuple[str, int], int]] = defaultdict(dict)
    for event in events:
        match event:
            case Invocation(client=client, action=Read(topic=topic, partition=partition)) if client.startswith(LOCAL):
                asked[event.id] = (client.removeprefix(LOCAL), topic, partition)
            case Completion(result=Page(high_watermark=end)) if event.id in asked:
                node, topic, partition = asked.pop(event.id)
                floor = ends[node].setdefault((topic, partition), end)
                if end < floor:
                    yield Anomaly("C4", f"{node} showed {topic}/{partition} up to {floor}, then to {end} (operation {event.id})")
                ends[node][topic, partition] = max(end, floor)
            case ProcessEvent(what=what) if what.startswith(STARTS):
                ends.pop(what.removeprefix(STARTS), None)


def nodes_agree(held: Mapping[str, Mapping[tuple[str, int], FinalPartition]]) -> Iterator[Anomaly]:
    """L3: all nodes hold the same records after the faults have ended."""
    names = sorted(held)
    for name in names[1:]:
        for key, final in held[names[0]].items():
            other = held[name][key]
            if other != final:
                facts = [(one.log_start_offset, one.high_watermark) for one in (final, other)]
                differ = sum(a != b for a, b in zip(final.records, other.records, strict=False))
                yield Anomaly("L3", f"{key} on {names[0]} and {name}: (start, end) {facts}, {differ} records differ")


def one_leader_a_term(leaders: Mapping[int, set[str]]) -> Iterator[Anomaly]:
    """R-1: each term has at most one leader."""
    for term, names in leaders.items():
        if len(names) > 1:
            yield Anomaly("R1", f"{sorted(names)} led in term {term}")
