from django.views.generic import CreateView

from .models import Order


class Orders(CreateView):
    """The form for a new order, and the newest orders."""

    model = Order
    fields = ["product"]
    template_name = "orders.html"
    success_url = "/"

    def get_context_data(self, **context):
        return super().get_context_data(orders=Order.objects.order_by("-id")[:20], **context)
