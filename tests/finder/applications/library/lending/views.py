"""With CHANGED=1, a review also gives up the member's reservation: the change of a pull request."""

import os

from django.contrib import auth
from django.contrib.auth.models import User
from django.db import IntegrityError, transaction
from django.db.models import Avg, F
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path

from lending.models import Author, Book, Fine, Loan, Reservation, Review

urlpatterns = []


class Refused(Exception):
    """Its argument is the status."""


def require(condition, status):
    if not condition:
        raise Refused(status)


def route(pattern, *, public=False):
    def register(handler):
        def view(request, **ids):
            try:
                require(public or request.user.is_authenticated, 401)
                return JsonResponse(handler(request, **ids) or {})
            except Refused as refusal:
                return JsonResponse({}, status=refusal.args[0])

        urlpatterns.append(path(pattern, view))

    return register


@route("members/add", public=True)
def register(request):
    name = request.POST.get("name")
    require(name, 400)
    require(not User.objects.filter(username=name).exists(), 409)
    try:
        return {"id": User.objects.create_user(name, password=request.POST.get("password")).id}
    except IntegrityError as error:
        raise Refused(409) from error


@route("login", public=True)
def login(request):
    member = auth.authenticate(username=request.POST["name"], password=request.POST["password"])
    require(member, 403)
    auth.login(request, member)


@route("logout")
def logout(request):
    auth.logout(request)


@route("authors/add")
def add_author(request):
    require(request.POST.get("name"), 400)
    author, is_new = Author.objects.get_or_create(name=request.POST["name"])
    require(is_new, 409)
    return {"id": author.id}


@route("authors/<int:id>/remove")
def remove_author(request, id):
    author = get_object_or_404(Author, id=id)
    require(not author.book_set.exists(), 409)
    author.delete()


@route("books", public=True)
def books(request):
    found = Book.objects.filter(title__icontains=request.GET.get("title", "")).order_by("title")
    return {"titles": [book.title for book in found]}


@route("books/<int:id>", public=True)
def book(request, id):
    found = get_object_or_404(Book, id=id)
    return {"title": found.title, "copies": found.copies, **found.review_set.aggregate(stars=Avg("stars"))}


@route("authors/<int:id>/books/add")
def add_book(request, id):
    require(request.POST.get("title"), 400)
    return {"id": get_object_or_404(Author, id=id).book_set.create(title=request.POST["title"]).id}


@route("books/<int:id>/rename")
def rename_book(request, id):
    require(request.POST.get("title"), 400)
    require(Book.objects.filter(id=id).update(title=request.POST["title"]), 404)


@route("books/<int:id>/remove")
def remove_book(request, id):
    found = get_object_or_404(Book, id=id)
    require(not found.loan_set.exists(), 409)
    found.delete()


@route("books/<int:id>/borrow")
@transaction.atomic
def borrow(request, id):
    found = get_object_or_404(Book.objects.select_for_update(), id=id)
    require(not Fine.objects.filter(loan__member=request.user, is_paid=False).exists(), 402)
    require(found.copies, 409)
    Book.objects.filter(id=id).update(copies=F("copies") - 1)
    found.reservation_set.filter(member=request.user).delete()
    return {"id": found.loan_set.create(member=request.user).id}


@route("loans/<int:id>/renew")
@transaction.atomic
def renew(request, id):
    loan = get_object_or_404(Loan.objects.select_for_update(), id=id, member=request.user)
    require(not (loan.is_returned or loan.renewals or loan.book.reservation_set.exists()), 409)
    Loan.objects.filter(id=id).update(renewals=F("renewals") + 1)


@route("loans/<int:id>/return")
@transaction.atomic
def give_back(request, id):
    loan = get_object_or_404(Loan.objects.select_for_update(), id=id, member=request.user)
    require(not loan.is_returned, 409)
    loan.is_returned = True
    loan.save()
    Book.objects.filter(id=loan.book_id).update(copies=F("copies") + 1)
    return {"fine": loan.fine_set.create().id if "damaged" in request.POST else None}


@route("fines/<int:id>/pay")
def pay(request, id):
    require(Fine.objects.filter(id=id, is_paid=False).update(is_paid=True), 404)


@route("books/<int:id>/reserve")
@transaction.atomic
def reserve(request, id):
    found = get_object_or_404(Book.objects.select_for_update(), id=id)
    reservation, is_new = found.reservation_set.get_or_create(member=request.user)
    require(is_new, 409)
    return {"id": reservation.id}


@route("reservations/<int:id>/cancel")
def cancel(request, id):
    get_object_or_404(Reservation, id=id, member=request.user).delete()


@route("books/<int:id>/review")
def review(request, id):
    require(request.POST["stars"] in ("1", "2", "3", "4", "5"), 400)
    found = get_object_or_404(Book, id=id)
    added = found.review_set.create(member=request.user, stars=request.POST["stars"])
    if os.getenv("CHANGED"):
        found.reservation_set.filter(member=request.user).delete()
    return {"id": added.id}


@route("reviews/<int:id>/remove")
def remove_review(request, id):
    get_object_or_404(Review, id=id, member=request.user).delete()
