from django.db import models


class Order(models.Model):
    product = models.CharField(max_length=100)
    confirmed = models.BooleanField(default=False)
