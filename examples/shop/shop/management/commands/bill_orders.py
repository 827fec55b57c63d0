from django.conf import settings
from django.core.management.base import BaseCommand
from shop import queues
from shop.billing import bill


class Command(BaseCommand):
    help = "Run the billing worker until SIGTERM or Ctrl-C."

    def handle(self, *args: object, **options: object) -> None:
        queue = queues.ayder.queue("orders.placed", "billing")
        queue.run(bill, concurrency=4, processes=True, timeout=settings.JOB_TIMEOUT, lease=10, tracebacks=True)
