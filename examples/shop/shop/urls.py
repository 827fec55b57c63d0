from django.urls import re_path

from shop.views import CheckoutView, ConfirmationView, OrderView

ORDER_ID = "(?P<order_id>[a-z0-9-]{1,50})"

urlpatterns = [
    re_path(f"^orders/{ORDER_ID}$", OrderView.as_view()),
    re_path(f"^checkouts/{ORDER_ID}$", CheckoutView.as_view()),
    re_path(f"^checkouts/{ORDER_ID}/confirmation$", ConfirmationView.as_view()),
]
