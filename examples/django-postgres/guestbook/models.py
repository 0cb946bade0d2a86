from django.db import models


class Entry(models.Model):
    message = models.CharField(max_length=200)
    created = models.DateTimeField(auto_now_add=True)
