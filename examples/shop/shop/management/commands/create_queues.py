from django.core.management.base import BaseCommand
from shop.worker import tasks


class Command(BaseCommand):
    help = "Create or update the queues, schedule and table. Run it at each deployment, like migrate."

    def handle(self, *args: object, **options: object) -> None:
        tasks.deploy()
        # The payment provider accepts 100 requests a second, however many workers send them.
        tasks.queue("billing").limit(rate=100)
        tasks.client.topic("orders.scanned").create(retention={"ttl_ms": 7 * 24 * 3600 * 1000, "keep_unfinished": True})
        tasks.client.kv("parcels").keep_latest("orders.scanned")
