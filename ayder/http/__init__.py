"""The HTTP API: connections, routing, a handler for each call, event streams, the console."""
