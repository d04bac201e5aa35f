import time

from django.core.management.base import BaseCommand
from django.db import OperationalError, connection, transaction

from orders.models import Order


class Command(BaseCommand):
    help = "The worker: confirms each new order. Celery or RQ would run in the same way."

    def handle(self, **options):
        while True:
            try:
                while self.confirm_one():
                    pass
            except OperationalError as error:
                self.stderr.write(f"waiting for the database: {error}")
                connection.close()
            time.sleep(1)

    # If a deployment stops the worker in the middle, the transaction leaves the order to the next one.
    @transaction.atomic
    def confirm_one(self):
        order = Order.objects.select_for_update(skip_locked=True).filter(confirmed=False).first()
        if order:
            order.confirmed = True
            order.save()
            self.stdout.write(f"confirmed order {order.id}: {order.product}")
        return order is not None
