from django.urls import path
from guestbook import views

urlpatterns = [
    path("", views.index, name="index"),
    path("health", views.health),
]
