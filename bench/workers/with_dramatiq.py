"""The application for Dramatiq's worker. As a program, it is the producer."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from bench.workers.common import ADDRESS, KEEPS_RESULTS, QUEUE, mark_done, run_producer

broker = RedisBroker(url=ADDRESS, namespace=QUEUE)
dramatiq.set_broker(broker)
if KEEPS_RESULTS:
    broker.add_middleware(Results(backend=RedisBackend(url=ADDRESS), store_results=True))


@dramatiq.actor(actor_name="mark_done")
def actor(number: int) -> int | None:
    mark_done(number)
    return number if KEEPS_RESULTS else None  # Dramatiq logs a warning for a value that it cannot store


if __name__ == "__main__":
    run_producer(actor.send)
