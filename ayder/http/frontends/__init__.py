"""Frontend processes, which take socket I/O, TLS and produce requests off the node's CPU (ADR 0038).

The node accepts each connection and passes its socket to a frontend. The frontend runs the ordinary produce handlers and sends
the resulting records to the node in blocks. It relays all other bytes, unparsed, to an ordinary ``Connection`` in the node.

``pool``, ``relay`` and ``merger`` run in the node, and ``main``, ``client``, ``producer`` and ``view`` in a frontend.
"""
