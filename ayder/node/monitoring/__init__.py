"""A node's monitoring: metrics, recent traffic, log lines and information about its host.

Read ``metrics.py`` first. The gauges are sampled by ``http/handlers/admin/metrics.py``.

The *checkup* (``GET /admin/checkup``), which ``ayder doctor`` and ``ayder top`` read, draws on these modules:

* ``resource_monitor.py`` measures what can run out, and turns rejections at a limit into warnings.
* ``http/authentication/token_traffic.py`` counts requests by token.
* ``http/member_reports.py`` fetches both, and the state hashes, from the other members.
"""
