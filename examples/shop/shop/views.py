from django.db import transaction
from django.forms import modelform_factory
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.views import View

from shop.billing import send_order
from shop.checkouts import check_out, confirm
from shop.models import Order

OrderForm = modelform_factory(Order, fields=["item", "card", "express"])


class OrderView(View):
    def post(self, request: HttpRequest, order_id: str) -> JsonResponse:
        """Place an order. The customer chooses its id, so repeating the request is safe."""
        form = OrderForm(request.POST)
        if not form.is_valid():
            return JsonResponse(form.errors, status=400)
        with transaction.atomic():
            order, created = Order.objects.get_or_create(id=order_id, defaults=form.cleaned_data)
            if not order.job_sent:
                transaction.on_commit(lambda: send_order(order), robust=True)
        return JsonResponse(describe(order), status=201 if created else 200)

    def get(self, request: HttpRequest, order_id: str) -> JsonResponse:
        return JsonResponse(describe(get_object_or_404(Order, id=order_id)))


class CheckoutView(View):
    def post(self, request: HttpRequest, order_id: str) -> JsonResponse:
        """Place an order once the customer's bank has confirmed the payment."""
        form = OrderForm(request.POST)
        if not form.is_valid():
            return JsonResponse(form.errors, status=400)
        check_out.using(unique=order_id).enqueue(order_id, **form.cleaned_data)
        return JsonResponse({}, status=202)


class ConfirmationView(View):
    def post(self, request: HttpRequest, order_id: str) -> JsonResponse:
        """The bank's webhook. A real one must verify the bank's signature."""
        confirm(order_id)
        return JsonResponse({}, status=202)


def describe(order: Order) -> dict[str, object]:
    return {"item": order.item, "billed": hasattr(order, "invoice"), "shipped": hasattr(order, "shipment")}
