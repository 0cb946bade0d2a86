from django import forms
from django.core.files.storage import default_storage
from django.http import HttpResponse
from django.shortcuts import redirect, render
from django.urls import path


class UploadForm(forms.Form):
    file = forms.FileField()


def index(request):
    form = UploadForm(request.POST or None, request.FILES or None)
    if form.is_valid():
        file = form.cleaned_data["file"]
        default_storage.save(f"uploads/{file.name}", file)
        return redirect("/")
    _, names = default_storage.listdir("uploads")
    links = [(name, default_storage.url(f"uploads/{name}")) for name in names]
    return render(request, "index.html", {"form": form, "links": links})


def health(request):
    """Answer the health check without the bucket: restarting the application would not fix an outage of S3."""
    return HttpResponse("ok")


urlpatterns = [path("", index), path("health", health)]
