#!/usr/bin/env python3
"""Unique jobs: a job is not queued while another with the same name is unfinished.

A KV key records the position of each name's latest job, and the queue knows whether that job has ended. A name is therefore free
again however its job ends: by an acknowledgement, a cancellation, a dead letter or retention. A dead letter that you redrive is a
new job, which does not hold the name.

The program needs a node at ``AYDER_URL`` (default ``http://127.0.0.1:1109``).
"""

import random

from ayder.client import Client, Conflict

TOPIC = "reports"
GROUP = "reporter"
NAMES = "reports.names"
"""The KV namespace."""


def send_unique(ayder, name, value):
    """Queue a job and return its ``(partition, offset)``, or return ``None`` if one with this name is unfinished."""
    queue = ayder.queue(TOPIC, GROUP)
    while True:
        latest = ayder.kv(NAMES).get(name)
        if latest and queue.get_job(tuple(latest.json())).state not in ("finished", "dead"):
            return None

        end = random.choice(ayder.topic(TOPIC).info()["partitions"])
        partition, offset = end["partition"], end["high_watermark"]
        try:
            with ayder.transaction() as changes:
                changes.put(NAMES, name, [partition, offset], cas=latest.cas if latest else 0)
                changes.send(TOPIC, value, key=name, partition=partition, expected_offset=offset)
        except Conflict:
            continue  # another sender took the name or the offset
        return partition, offset


def finish(ayder, job):
    """Acknowledge a job, and delete its key so that keys do not accumulate."""
    latest = ayder.kv(NAMES).get(job.key.decode())
    with ayder.transaction() as changes:
        changes.ack(job)
        if latest and latest.json() == [job.record.partition, job.record.offset]:
            changes.delete(NAMES, latest.key, cas=latest.cas)


def main():
    with Client() as ayder:
        ayder.topic(TOPIC).create()
        queue = ayder.queue(TOPIC, GROUP)
        queue.configure(dead_letter=f"{TOPIC}.dead")

        def request(when):
            position = send_unique(ayder, "sales", "the sales report")
            print(f"{when}: {'queued' if position else 'already queued'}")
            return position

        first = request("at first")
        request("while it waits")

        queue.cancel(first)
        request("after a cancellation")

        queue.run(lambda job: job.dead_letter("no data"), follow=False)
        request("after a dead letter")

        queue.run(lambda job: finish(ayder, job), follow=False)
        request("after it succeeded")
        queue.run(lambda job: finish(ayder, job), follow=False)


if __name__ == "__main__":
    main()
