"""The order is the primary key of its invoice, shipment and refund, so a redelivered job cannot create a second one."""

from django.db import models


class Order(models.Model):
    id = models.SlugField(primary_key=True)
    item = models.CharField(max_length=100)
    card = models.CharField(max_length=100, help_text="The payment provider's token for the card.")
    express = models.BooleanField(default=False)
    job_sent = models.BooleanField(default=False, db_index=True)

    @property
    def priority(self) -> int:
        return 1 if self.express else 0


class Invoice(models.Model):
    order = models.OneToOneField(Order, models.PROTECT, primary_key=True)
    payment = models.CharField(max_length=100)


class Shipment(models.Model):
    """Written by the shipping service."""

    order = models.OneToOneField(Order, models.PROTECT, primary_key=True)
    tracking_number = models.CharField(max_length=100)


class Refund(models.Model):
    order = models.OneToOneField(Order, models.PROTECT, primary_key=True)
    payment = models.CharField(max_length=100)


class Recall(models.Model):
    """The report of a recall, which is written when all its refunds have ended."""

    item = models.CharField(max_length=100, primary_key=True)
    refunded = models.PositiveIntegerField()
    failures = models.JSONField(help_text="The reason of each failed refund, by the order's id.")
