"""Frontend processes, which write event streams to many subscribers so that the node does not have to (ADR 0038).

``pool`` starts the processes (``main``) and assigns streams to them. ``offloaded_streams`` (in the node) and ``streams`` (in
the frontend) are the two ends of the protocol in ``wire``, which runs over ``frontend_channel`` and ``node_channel``.
Frontends never read requests.
"""
