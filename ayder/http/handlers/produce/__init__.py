"""Endpoints that append records.

Read ``routes.py`` first.

``routes.py`` has the handlers. They parse the request (``options.py``, ``ndjson.py``), choose a partition (``submission.py``)
and give the broker the records (``batches.py``), with an object whose callbacks send the response (``responses.py``). These terms
are used throughout:

* A *batch of lines* has one value per line, and goes to one partition. In a *typed batch*, each line is a JSON object that
  may also give the record's key, headers, and partition or priority.
* The *metadata* of a request is its parsed path, query and headers: everything but the body.
* Its *retry identity* is a digest of its body followed by its idempotency key. It is empty if the request has no such key.
"""
