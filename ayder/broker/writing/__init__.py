"""The write path: everything that happens to a command from its submission until its waiter has the result.

Read ``proposals.py`` first. It admits commands, and collects them in a ``pending_block.py`` while the previous block is being
written. Other components submit their commands through ``proposer.py``. Whatever decides a command's outcome belongs in
``broker/state``.

* ``topic_rules.py`` checks every writer's values, and ``write_pauses.py`` holds them back while their topic is changing.
* ``disk_admission.py`` decides which writes may use the reserve of a full disk.
* ``transactions.py`` waits until the whole log is applied, checks a transaction's conditions, and logs the outcome as the next
  entry (ADR 0033).
* ``large_retries.py`` keeps the retries of large writes out of the log.
* Idempotency keys that expire or exceed the budget are freed as entries are applied (``broker/state/key_sweeper.py``). On an idle
  leader, ``idempotency.py`` appends an entry for that.
* ``feature_levels.py`` raises the feature level when a request needs it. Otherwise ``node/level_raiser.py`` does so after a delay
  (ADR 0032).
"""
