"""The machinery behind ``Queue.run``, ``Queue.jobs`` and ``Worker``: receiving jobs, calling handlers and acknowledging.

Read ``job_state.py`` first. It has the states of a job, by which ``lease_keeper.py`` renews leases.
``worker_pool.py`` supervises the slots of ``Queue.run``, whose requests ``receiver.py`` combines.
``job_source.py`` serves ``Queue.jobs``, and ``handler_processes.py`` calls handlers in child processes. The public classes are in
``client/queues.py``, and ``client/worker_job.py`` reports a job's outcome.
``consumer.py`` is the counterpart of the pool for ``Group.consume``, and ``turn.py`` has its loop.
``handled_records.py`` decides what it may commit, once its handler's output is stored.
``shared_consumer.py`` lets several consumers divide a group's partitions, and ``retrier.py`` lets them outlast failing records.

Without child processes, the backend calls a handler in a thread or task. The loops of a blocking ``Queue.run`` are plans that
share threads (``client/backends/slot_threads.py``): at most ``concurrency`` threads call handlers, and others report timeouts.
In partition order, each slot keeps its thread.

``stop_signals.py`` decides what each stop signal means. ``lost_receives.py`` keeps a draining worker from ending before the jobs
of a lost response have come again. ``spare_jobs.py`` lets a slot take several quick jobs at once. ``waiting_jobs.py`` reports
the jobs that have left their slots, once their output is stored, and ``child_output.py`` follows that output in a child process.
"""
