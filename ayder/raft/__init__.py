"""Raft consensus: a state machine without I/O, and a driver that connects it to the clock, the disk and the peers.

``Consensus`` implements the rules on top of ``NodeState``, ``RaftLog`` and ``Leader``. ``Driver`` feeds it ticks and messages,
writes its batches through ``BatchWriter``, sends its messages over the network in ``peers/``, and applies committed entries. Read
``consensus.py`` first.

If a follower lacks entries that the leader has removed, ``snapshot_sender.py`` offers it a snapshot, and its
``snapshot_receiver.py`` downloads that. Meanwhile ``broker/cleaning/catching_up.py`` keeps the log that the follower needs next.

Beyond standard Raft, a node may lose data that it had synced. It is then *damaged*, and does not vote until it is repaired
(``repair.py``). Each such loss increases its *incarnation* number.

The modules cite these sources:

* "Paper" is the extended version of "In Search of an Understandable Consensus Algorithm".
* "Thesis" is Diego Ongaro's dissertation.
* Guarantees such as R-16 are listed in ``docs/reference/guarantees.md``.
* ADRs are the design decisions in ``docs/internals/adr``.
"""
