"""Schedules, which produce a record to a topic at an interval or on a cron expression.

``timing`` and ``schedule`` hold the rules, ``store`` keeps schedules in the KV store, ``scheduler`` fires them on the leader, and
``registry`` changes them for requests. Read ``scheduler.py`` first.

To fire a schedule, the leader appends its records and stores its progress in one transaction.
"""
