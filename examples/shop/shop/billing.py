"""The handler of the billing queue."""

# ruff: noqa: E402
import django

django.setup()  # the worker's child processes start by importing this module

from django.db import close_old_connections

from ayder.client import Job
from shop import payments, queues
from shop.models import Invoice, Order


def bill(job: Job) -> None:
    """Charge for an order and pass it on to shipping. Every step is safe to repeat."""
    close_old_connections()
    order = Order.objects.get(id=job.json()["order"])
    try:
        payment = payments.charge(order.card, idempotency_key=order.id)
    except payments.CardDeclined as error:
        job.dead_letter(str(error))
        return
    Invoice.objects.get_or_create(order=order, defaults={"payment": payment})
    queues.ayder.topic("orders.billed").send({"order": order.id}, priority=order.priority, idempotency_key=order.id)
