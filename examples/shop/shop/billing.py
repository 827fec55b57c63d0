from ayder.client.tasks import current_job
from shop import payments
from shop.models import Invoice, Order
from shop.parcels import ship
from shop.queues import OPTIONS, tasks


@tasks.task(queue="billing", **OPTIONS)
def bill(order_id: str) -> None:
    """Charge for an order and pass it on to shipping. Every step is safe to repeat."""
    order = Order.objects.get(id=order_id)
    try:
        payment = payments.charge(order.card, idempotency_key=order.id)
    except payments.CardDeclined as error:
        current_job().dead_letter(str(error))
        return
    Invoice.objects.get_or_create(order=order, defaults={"payment": payment})
    ship.using(priority=order.priority).enqueue(order.id)


def send_order(order: Order) -> None:
    """Send the job for an order that has been committed."""
    bill.using(priority=order.priority, unique=order.id).enqueue(order.id)
    Order.objects.filter(id=order.id).update(job_sent=True)


@tasks.task(queue="billing", every=60, **OPTIONS)
def send_unsent_orders() -> None:
    for order in Order.objects.filter(job_sent=False):
        send_order(order)
