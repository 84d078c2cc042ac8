from django.contrib.auth.models import User
from django.urls import include, path

urlpatterns = [
    path("admin/", include("wagtail.admin.urls")),
    path("documents/", include("wagtail.documents.urls")),
    path("", include("wagtail.urls")),
]


def as_editor(get_response):
    def middleware(request):
        request.user = User.objects.get(username="editor")
        return get_response(request)

    return middleware
