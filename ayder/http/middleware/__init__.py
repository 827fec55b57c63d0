"""Steps that ``http/app.py`` applies around every handler, such as rate limits, decompression and forwarding.

``unrecognised.py`` rejects a request of which the handler would ignore a part.

When a follower's handler raises not_leader, ``forwarding.py`` sends the request to the leader (ADR 0042). If there is no leader,
the request waits in ``leader_wait.py``. A follower serves the event stream of a ticket itself, once ``read_index.py`` has checked
that it is up to date.

Read ``forwarding.py`` first.
"""
