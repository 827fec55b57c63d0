"""The Amazon SQS API, as a translation layer over topics and queues (``docs/guides/sqs.md``).

An SQS queue is the topic of the same name together with the queue of the consumer group ``sqs``. Only the route table imports
this package, and ``route.py`` loads the other modules when the first SQS request arrives. Read ``dispatch.py`` first.

``dispatch.py`` checks a request's signature and calls the handler of its operation, which translates it into a produce request or
a queue operation.
"""
