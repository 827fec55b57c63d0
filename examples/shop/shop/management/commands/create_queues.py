from django.core.management.base import BaseCommand
from shop import queues

WEEK_MS = 7 * 24 * 3600 * 1000


class Command(BaseCommand):
    help = "Create or update the topics, queues and table. Run it at each deployment, like migrate."

    def handle(self, *args: object, **options: object) -> None:
        for name, group in [("orders.placed", "billing"), ("orders.billed", "shipping")]:
            topic = queues.ayder.topic(name)
            topic.create(priorities=2)
            topic.set_retention(ttl_ms=WEEK_MS, keep_unfinished=True)
            queue = queues.ayder.queue(name, group)
            queue.configure(max_attempts=10, backoff=[1, 10, 60, 600], dead_letter=f"{name}.dead")

        # The payment provider accepts 100 requests a second, however many workers send them.
        queues.ayder.queue("orders.placed", "billing").limit(rate=100)

        scans = queues.ayder.topic("orders.scanned")
        scans.create()
        scans.set_retention(ttl_ms=WEEK_MS, keep_unfinished=True)
        queues.ayder.kv("parcels").keep_latest(scans.name)
