"""A node as a member of a cluster: its peers' addresses, joining, conversion from standalone, and catching up by snapshot.

Read ``members.py`` first. Consensus itself is in the package ``raft``.

* ``probes.py`` measures round trips to the other members, and exchanges sync times with them.
* ``placement.py`` warns of slow links and disks, and hands over the leadership when ``raft/hand_overs.py`` says so.
* ``membership_conflicts.py`` finds nodes that run on disk snapshots from before a membership change, and stops them leading.
"""
