from django.core.management.base import BaseCommand
from shop import queues
from shop.models import Order


class Command(BaseCommand):
    help = "Send the jobs that the web server could not send after its commit. Run it every minute."

    def handle(self, *args: object, **options: object) -> None:
        for order in Order.objects.filter(job_sent=False):
            queues.send_order(order)
