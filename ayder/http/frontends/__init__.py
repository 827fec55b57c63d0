"""Frontend processes, which take socket I/O, TLS and produce requests off the node's CPU (ADR 0038).

The node accepts each connection and passes its socket to a frontend. The frontend keeps a *view*: a copy of the settings, tokens
and topics that produce requests are checked against. It either *takes* a request, which means running the ordinary produce
handler and adding the records to a *block*, or *relays* its bytes, unparsed, to an ordinary ``Connection`` in the node.

A block is *open* while it collects records, and is then sent to the node, which returns a *verdict*. If the block is accepted,
a *result* follows for each of its writes, and the frontend responds. If it is rejected, its requests are relayed.

Invariant: a frontend stores nothing, and acknowledges only what the node has reported as committed.

``pool`` (a process's states), ``relay`` and ``merger`` run in the node. ``main``, ``client`` (a connection's states),
``producer`` and ``view`` run in a frontend.
"""
