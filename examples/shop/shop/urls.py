from django.urls import re_path

from shop.views import OrderView

urlpatterns = [re_path(r"^orders/(?P<order_id>[a-z0-9-]{1,50})$", OrderView.as_view())]
