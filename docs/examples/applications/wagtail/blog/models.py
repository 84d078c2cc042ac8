from django.http import JsonResponse
from wagtail.models import Page


class Article(Page):
    def serve(self, request):
        children = [child.title for child in self.get_children().live()]
        return JsonResponse({"id": self.id, "title": self.title, "children": children})
