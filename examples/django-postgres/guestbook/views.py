from django.forms import modelform_factory
from django.http import HttpResponse
from django.shortcuts import redirect, render

from .models import Entry

EntryForm = modelform_factory(Entry, fields=["message"])


def index(request):
    form = EntryForm(request.POST or None)
    if form.is_valid():
        form.save()
        return redirect("index")
    entries = Entry.objects.order_by("-created")[:50]
    return render(request, "guestbook/index.html", {"form": form, "entries": entries})


def health(request):
    """Answer the health check without a query: restarting the application would not fix a database outage."""
    return HttpResponse("ok")
