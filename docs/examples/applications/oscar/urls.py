from django.apps import apps
from django.contrib.auth.models import User
from django.urls import include, path

urlpatterns = [
    path("i18n/", include("django.conf.urls.i18n")),
    path("", include(apps.get_app_config("oscar").urls[0])),
]


def as_named_user(get_response):
    def middleware(request):
        request.user, _ = User.objects.get_or_create(username=request.headers.get("X-User", "guest"))
        return get_response(request)

    return middleware
