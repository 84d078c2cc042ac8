from django.contrib.auth.models import User
from django.db import models


class Author(models.Model):
    name = models.TextField(unique=True)


class Book(models.Model):
    title = models.TextField()
    author = models.ForeignKey(Author, models.PROTECT)
    copies = models.IntegerField(default=1)


class Loan(models.Model):
    book = models.ForeignKey(Book, models.PROTECT)
    member = models.ForeignKey(User, models.CASCADE)
    renewals = models.IntegerField(default=0)
    is_returned = models.BooleanField(default=False)


class Reservation(models.Model):
    book = models.ForeignKey(Book, models.CASCADE)
    member = models.ForeignKey(User, models.CASCADE)


class Review(models.Model):
    book = models.ForeignKey(Book, models.CASCADE)
    member = models.ForeignKey(User, models.CASCADE)
    stars = models.IntegerField()


class Fine(models.Model):
    loan = models.ForeignKey(Loan, models.CASCADE)
    is_paid = models.BooleanField(default=False)
