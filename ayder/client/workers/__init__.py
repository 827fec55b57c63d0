"""The machinery behind ``Queue.run``, ``Queue.jobs`` and ``Worker``: receiving jobs, calling handlers and acknowledging.

Read ``worker_pool.py`` first. It supervises the slots of ``Queue.run``, whose requests ``receiver.py`` combines.
``job_source.py`` serves ``Queue.jobs``, and ``handler_processes.py`` calls handlers in child processes. The public classes are in
``client/queues.py``. ``consumer.py`` is the counterpart of the pool for ``Group.consume``.
"""
