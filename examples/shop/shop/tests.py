"""Tests of billing and recalls, in eager mode. Run them with ``python manage.py test``."""

from unittest import mock

from django.test import TestCase, TransactionTestCase

from shop.billing import bill
from shop.models import Invoice, Order, Recall
from shop.recalls import recall
from shop.worker import tasks


class BillingTests(TransactionTestCase):
    def setUp(self):
        self.enterContext(tasks.eager())
        self.ship = self.enterContext(mock.patch("shop.billing.ship"))

    def test_a_redelivered_order_is_billed_once(self):
        self.client.post("/orders/1", {"item": "tea", "card": "visa"})
        assert Invoice.objects.count() == 1
        bill.enqueue("1")
        assert Invoice.objects.count() == 1

    def test_an_express_order_is_shipped_first(self):
        self.client.post("/orders/1", {"item": "tea", "card": "visa", "express": "true"})
        self.ship.using.assert_called_once_with(priority=1)

    def test_a_declined_card_is_not_retried(self):
        self.client.post("/orders/1", {"item": "tea", "card": "test-declined"})
        assert bill.enqueue("1").state() == "dead"
        assert Invoice.objects.count() == 0

    def test_only_a_confirmed_checkout_is_billed(self):
        self.client.post("/checkouts/1/confirmation")
        for order_id in "12":
            self.client.post(f"/checkouts/{order_id}", {"item": "tea", "card": "visa"})
        assert Invoice.objects.get().order_id == "1"


class RecallTests(TestCase):
    def setUp(self):
        self.enterContext(tasks.eager())
        for order_id, item, card in [("1", "tea", "visa"), ("2", "tea", "test-declined"), ("3", "jam", "visa")]:
            Invoice.objects.create(order=Order.objects.create(id=order_id, item=item, card=card))
        Order.objects.create(id="unpaid", item="tea", card="visa")

    def test_a_failed_refund_is_reported(self):
        recall.enqueue("tea")
        report = Recall.objects.get()
        assert report.refunded == 1
        assert list(report.failures) == ["2"]

    def test_a_second_recall_retries_the_failed_refunds(self):
        recall.enqueue("tea")
        Order.objects.update(card="visa")
        recall.enqueue("tea")
        assert Recall.objects.get().refunded == 2
