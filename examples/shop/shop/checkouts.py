"""A workflow for a card whose bank must confirm the payment first."""

from datetime import timedelta

from ayder.client.tasks import EventTimeout
from shop.billing import bill
from shop.models import Order
from shop.queues import OPTIONS, tasks


@tasks.workflow(queue="checkouts", max_attempts=10, version=1)
def check_out(order_id: str, item: str, card: str, express: bool) -> None:
    try:
        tasks.wait_for_event(f"confirmed:{order_id}", timeout=timedelta(hours=1))
    except EventTimeout:
        return
    priority = create_order.enqueue(order_id, item, card, express).get()
    bill.using(priority=priority).enqueue(order_id).get()


@tasks.task(queue="checkouts", **OPTIONS)
def create_order(order_id: str, item: str, card: str, express: bool) -> int:
    """Return the order's priority. The workflow sends its job, so ``send_unsent_orders`` must not."""
    fields = {"item": item, "card": card, "express": express, "job_sent": True}
    order, _ = Order.objects.get_or_create(id=order_id, defaults=fields)
    return order.priority


def confirm(order_id: str) -> None:
    tasks.send_event(f"confirmed:{order_id}", queue="checkouts")
