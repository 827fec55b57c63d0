"""A workflow that refunds everyone who has paid for an item."""

from ayder.client.tasks import TaskFailed, current_job
from shop import payments
from shop.models import Order, Recall, Refund
from shop.queues import OPTIONS, tasks


@tasks.workflow(queue="recalls", max_attempts=10)
def recall(item: str) -> None:
    """This function runs several times, so it leaves all queries to its steps."""
    order_ids = find_paid_orders.enqueue(item).get()
    refunds = {order_id: refund.enqueue(order_id) for order_id in order_ids}
    failures = {}
    for order_id, result in refunds.items():
        try:
            result.get()
        except TaskFailed as error:
            failures[order_id] = error.reason
    report_recall.enqueue(item, failures).get()


@tasks.task(queue="recalls", **OPTIONS)
def find_paid_orders(item: str) -> list[str]:
    return list(Order.objects.filter(item=item, invoice__isnull=False, refund=None).values_list("id", flat=True))


@tasks.task(queue="billing", **OPTIONS)
def refund(order_id: str) -> None:
    order = Order.objects.get(id=order_id)
    try:
        payment = payments.refund(order.card, idempotency_key=order.id)
    except payments.CardDeclined as error:
        current_job().dead_letter(str(error))
        return
    Refund.objects.get_or_create(order=order, defaults={"payment": payment})


@tasks.task(queue="recalls", **OPTIONS)
def report_recall(item: str, failures: dict[str, str]) -> None:
    refunded = Refund.objects.filter(order__item=item).count()
    Recall.objects.update_or_create(item=item, defaults={"refunded": refunded, "failures": failures})
