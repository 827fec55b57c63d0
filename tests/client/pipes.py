"""The topics of a SQL pipeline under test."""

import threading
from itertools import count

_numbers = count()


class Pipe:
    """A source topic, which statements call ``SRC``, with an output topic and a group."""

    def __init__(self, client):
        self.client, self.name = client, f"pipe{next(_numbers)}"
        self.source, self.into, self.dead = (client.topic(self.name + suffix) for suffix in ("", ".out", ".dead"))
        self.source.create(1)

    def send(self, *values, partition=0):
        self.source.send_batch(values, partition=partition)

    def run(self, query="from SRC", *parameters, **options):
        options = {"into": self.into.name, "group": self.name, "follow": False, **options}
        return self.client.sql_into(query.replace("SRC", self.name), parameters or None, **options)

    def follow(self, query, *actions, **options):
        """Run the pipeline, with one action after each transaction, and stop after the transaction that follows the last."""
        stop, remaining = threading.Event(), iter(actions)
        return self.run(query, follow=True, stop=stop, progress=lambda _: next(remaining, stop.set)(), **options)

    def output(self):
        return [record.json() for record in self.into.read()]
