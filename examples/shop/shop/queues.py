"""The client that all threads of a process share. It reads ``AYDER_URL`` and ``AYDER_TOKEN``."""

from ayder.client import Client
from shop.models import Order

ayder = Client()


def send_order(order: Order) -> None:
    """Send the job for an order that has been committed."""
    ayder.topic("orders.placed").send({"order": order.id}, priority=order.priority, idempotency_key=order.id, timeout=5)
    Order.objects.filter(id=order.id).update(job_sent=True)
