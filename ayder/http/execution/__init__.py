"""Ways to wait for a request's work: in the caller's task (``awaiting.py``), or in a worker thread (``threads.py``)."""
