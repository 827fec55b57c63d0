"""A node's monitoring: metrics, recent traffic, log lines and information about its host.

Read ``metrics.py`` first. The gauges are sampled by ``http/handlers/admin/metrics.py``.
"""
