from django.contrib import admin
from django.urls import path

from orders.views import Orders

urlpatterns = [path("", Orders.as_view()), path("admin/", admin.site.urls)]
