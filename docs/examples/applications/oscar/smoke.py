"""A customer fills in the shop's forms."""

import re
import unittest
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlencode

from client import URL, fresh

ATLAS, COOKBOOK = 1, 2


def formset(prefix, **row):
    """Return the fields of a formset that has a single row, or none."""
    count = 1 if row else 0
    fields = {f"{prefix}-0-{name}": value for name, value in row.items()}
    return fields | {f"{prefix}-TOTAL_FORMS": count, f"{prefix}-INITIAL_FORMS": count}


class AsCustomer(unittest.TestCase):
    def setUp(self):
        self.new_customer()

    def new_customer(self):
        self.user = fresh()
        self.visit("/basket/")

    def send(self, method, path, status, body=None):
        """Return the place that the reply redirects to, or else its text."""
        headers = {"Content-Type": "application/x-www-form-urlencoded", "X-User": self.user}
        with closing(HTTPConnection(URL.removeprefix("http://"), timeout=20)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            assert response.status == status, f"{method} {path}: {response.status}"
            return response.getheader("Location", response.read().decode())

    def submit(self, path, **fields):
        return self.send("POST", path, 302, urlencode(fields))

    def visit(self, path):
        return self.send("GET", path, 200)

    def values(self, path, field):
        """Return the value of a field in each row of a page's formset."""
        return re.findall(rf'name="\w+-\d+-{field}" value="(\d+)"', self.visit(path))


class Baskets(AsCustomer):
    def setUp(self):
        super().setUp()
        self.submit(f"/basket/add/{ATLAS}/", quantity=1)
        [self.line] = self.values("/basket/", "id")

    def test_add_more(self):
        self.submit(f"/basket/add/{ATLAS}/", quantity=2)
        self.submit(f"/basket/add/{COOKBOOK}/", quantity=1)
        assert self.values("/basket/", "quantity") == ["3", "1"]

    def test_change_and_remove(self):
        self.submit("/basket/", **formset("form", id=self.line, quantity=5))
        assert self.values("/basket/", "quantity") == ["5"]
        self.submit("/basket/", **formset("form", id=self.line, quantity=5, DELETE="on"))
        assert not self.values("/basket/", "quantity")

    def test_save_for_later(self):
        self.submit("/basket/", **formset("form", id=self.line, quantity=1, save_for_later="on"))
        assert not self.values("/basket/", "quantity")
        [saved] = self.values("/basket/", "id")
        self.submit("/basket/saved/", **formset("saved", id=saved, move_to_basket="on"))
        assert self.values("/basket/", "quantity") == ["1"]


class WishLists(AsCustomer):
    def save(self, path, name):
        return self.submit(path, name=name, visibility="Private", **formset("shared_emails"))

    def test_first_wish(self):
        self.submit(f"/accounts/wishlists/add/{ATLAS}/")
        [wishes] = re.findall(r"(/accounts/wishlists/\w+/)update/", self.visit("/accounts/wishlists/"))
        assert "Atlas" in self.visit(wishes)

    def test_lines(self):
        wishes = self.save("/accounts/wishlists/create/", fresh())
        self.submit(f"{wishes}add/{ATLAS}/")
        [line] = self.values(wishes, "id")
        self.submit(wishes, **formset("lines", id=line, quantity=2))
        assert self.values(wishes, "quantity") == ["2"]
        self.submit(f"{wishes}lines/{line}/delete/")
        assert "Atlas" not in self.visit(wishes)

    def test_rename_and_delete(self):
        wishes = self.save("/accounts/wishlists/create/", fresh())
        self.save(f"{wishes}update/", "Birthday")
        assert "Birthday" in self.visit(wishes)
        self.submit(f"{wishes}delete/")
        self.send("GET", wishes, 404)


class Addresses(AsCustomer):
    def test_address_book(self):
        book = "/accounts/addresses/"
        fields = {"first_name": "Ada", "last_name": fresh(), "line4": "London", "postcode": "N1 9GU"}
        self.submit(f"{book}add/", line1="1 High Street", country="GB", **fields)
        [address] = re.findall(rf"({book}\d+/)delete/", self.visit(book))
        self.submit(address, line1="2 Mill Lane", country="GB", **fields)
        self.submit(f"{address}default_for_shipping/")
        assert "2 Mill Lane" in self.visit(book)
        self.submit(f"{address}delete/")
        assert "2 Mill Lane" not in self.visit(book)


class Reviews(AsCustomer):
    def test_review_and_vote(self):
        reviews = f"/catalogue/atlas_{ATLAS}/reviews/"
        self.submit(f"{reviews}add/", title=(title := fresh()), score=4, body="Fine maps")
        [review] = re.findall(rf'({reviews}\d+/)">{title}', self.visit(f"{reviews}?sort_by=recency"))
        self.new_customer()
        self.submit(f"{review}vote/", delta=1)
        assert "1 customer found this useful" in self.visit(review)
