"""Tests of the billing handler, with a real node. Run them with ``python manage.py test``."""

from unittest import mock

from django.core.management import call_command
from django.test import TransactionTestCase

from ayder.client import Client
from ayder.client.testing import running_node
from shop.billing import bill
from shop.models import Invoice


class BillingTests(TransactionTestCase):
    def setUp(self):
        node = self.enterContext(running_node())
        self.ayder = self.enterContext(Client(node.url, token=node.token))
        self.enterContext(mock.patch("shop.queues.ayder", self.ayder))
        call_command("create_queues")
        self.queue = self.ayder.queue("orders.placed", "billing")

    def test_a_redelivered_order_is_billed_once(self):
        self.client.post("/orders/1", {"item": "tea", "card": "visa"})
        for job in self.queue.jobs(follow=False):
            with job:
                bill(job)
                bill(job)
        assert Invoice.objects.count() == 1
        assert [record.json() for record in self.ayder.topic("orders.billed").read()] == [{"order": "1"}]

    def test_an_express_order_is_billed_first(self):
        self.client.post("/orders/1", {"item": "tea", "card": "visa"})
        self.client.post("/orders/2", {"item": "tea", "card": "visa", "express": "true"})
        billed = []
        for job in self.queue.jobs(follow=False):
            with job:
                billed.append(job.json()["order"])
        assert billed == ["2", "1"]

    def test_a_declined_card_is_not_retried(self):
        self.client.post("/orders/1", {"item": "tea", "card": "test-declined"})
        for job in self.queue.jobs(follow=False):
            with job:
                bill(job)
        assert Invoice.objects.count() == 0
        assert [job.reason for job in self.queue.list_jobs("dead")] == ["the card was declined"]
