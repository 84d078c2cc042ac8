from django.contrib.auth.models import User
from django.test import TransactionTestCase

from lending.models import Author, Fine, Loan

MISSING = 999_999


class LibraryTest(TransactionTestCase):
    """Its transactions are committed, unlike those of Django's TestCase."""

    def setUp(self):
        self.member = User.objects.create_user("ada", password="secret")
        self.client.force_login(self.member)
        self.author = Author.objects.create(name="Austen")
        self.book = self.author.book_set.create(title="Emma")
        self.path = f"books/{self.book.id}"

    def post(self, path, status=200, **fields):
        response = self.client.post(f"/{path}", fields)
        assert response.status_code == status
        return response.json() if status == 200 else None

    def get(self, path):
        return self.client.get(f"/{path}").json()

    def borrow(self):
        return f"loans/{self.post(f'{self.path}/borrow')['id']}"


class Members(LibraryTest):
    def test_register(self):
        assert User.objects.get(id=self.post("members/add", name="bob", password="x")["id"]).username == "bob"

    def test_register_twice(self):
        self.post("members/add", 409, name="ada")

    def test_register_without_a_name(self):
        self.post("members/add", 400)

    def test_login(self):
        self.client.cookies.clear()
        self.post("login", name="ada", password="secret")
        self.borrow()

    def test_login_with_a_wrong_password(self):
        self.post("login", 403, name="ada", password="wrong")

    def test_logout(self):
        self.post("logout")
        self.post("logout", 401)


class Catalogue(LibraryTest):
    def test_add_an_author(self):
        self.post("authors/add", name="Eliot")
        assert Author.objects.count() == 2

    def test_add_an_author_twice(self):
        self.post("authors/add", 409, name="Austen")

    def test_add_an_author_without_a_name(self):
        self.post("authors/add", 400)

    def test_remove_an_author(self):
        self.post(f"authors/{Author.objects.create(name='Eliot').id}/remove")
        assert Author.objects.count() == 1

    def test_remove_an_author_with_books(self):
        self.post(f"authors/{self.author.id}/remove", 409)

    def test_add_a_book(self):
        self.post(f"authors/{self.author.id}/books/add", title="Persuasion")
        assert self.get("books") == {"titles": ["Emma", "Persuasion"]}

    def test_add_a_book_without_a_title(self):
        self.post(f"authors/{self.author.id}/books/add", 400)

    def test_search(self):
        assert self.get("books?title=mm") == {"titles": ["Emma"]}

    def test_search_in_vain(self):
        assert self.get("books?title=zz") == {"titles": []}

    def test_rename_a_book(self):
        self.post(f"{self.path}/rename", title="Sanditon")
        assert self.get(self.path)["title"] == "Sanditon"

    def test_rename_a_book_to_nothing(self):
        self.post(f"{self.path}/rename", 400)

    def test_remove_a_book(self):
        self.post(f"{self.path}/remove")
        assert self.get("books") == {"titles": []}

    def test_remove_a_book_on_loan(self):
        self.borrow()
        self.post(f"{self.path}/remove", 409)


class Loans(LibraryTest):
    def test_borrow(self):
        self.borrow()
        assert self.get(self.path)["copies"] == 0

    def test_borrow_the_last_copy_twice(self):
        self.borrow()
        self.post(f"{self.path}/borrow", 409)

    def test_borrow_a_reserved_book(self):
        self.post(f"{self.path}/reserve")
        self.borrow()
        assert not self.book.reservation_set.exists()

    def test_renew(self):
        self.post(f"{self.borrow()}/renew")
        assert Loan.objects.get().renewals == 1

    def test_renew_twice(self):
        self.post(path := f"{self.borrow()}/renew")
        self.post(path, 409)

    def test_renew_a_reserved_book(self):
        loan = self.borrow()
        self.post(f"{self.path}/reserve")
        self.post(f"{loan}/renew", 409)

    def test_return(self):
        self.post(f"{self.borrow()}/return")
        assert self.get(self.path)["copies"] == 1

    def test_return_twice(self):
        self.post(path := f"{self.borrow()}/return")
        self.post(path, 409)

    def test_return_a_damaged_book(self):
        self.post(f"{self.borrow()}/return", damaged=1)
        self.post(f"{self.path}/borrow", 402)

    def test_pay_a_fine(self):
        self.post(f"fines/{self.post(f'{self.borrow()}/return', damaged=1)['fine']}/pay")
        assert Fine.objects.get().is_paid

    def test_reserve_twice(self):
        self.post(f"{self.path}/reserve")
        self.post(f"{self.path}/reserve", 409)

    def test_cancel_a_reservation(self):
        self.post(f"reservations/{self.post(f'{self.path}/reserve')['id']}/cancel")
        assert not self.book.reservation_set.exists()


class Reviews(LibraryTest):
    def test_review(self):
        self.post(f"{self.path}/review", stars=4)
        assert self.get(self.path)["stars"] == 4

    def test_average(self):
        for stars in (2, 5):
            self.post(f"{self.path}/review", stars=stars)
        assert self.get(self.path)["stars"] == 3.5

    def test_too_many_stars(self):
        self.post(f"{self.path}/review", 400, stars=6)

    def test_remove_a_review(self):
        self.post(f"reviews/{self.post(f'{self.path}/review', stars=1)['id']}/remove")
        assert self.get(self.path)["stars"] is None


class Refusals(LibraryTest):
    """Each route with an id needs a login, and the thing that it names. One more needs the login only."""


def add_refusals(path):
    def stranger(self):
        self.client.cookies.clear()
        self.post(path, 401)

    def missing(self):
        self.post(path, 404, title="Emma", stars=3)

    name = path.replace(f"/{MISSING}", "").replace("/", "_")
    setattr(Refusals, f"test_{name}_as_a_stranger", stranger)
    if str(MISSING) in path:
        setattr(Refusals, f"test_{name}_of_nothing", missing)


add_refusals("authors/add")
for kind, actions in {
    "authors": ("remove", "books/add"),
    "books": ("rename", "remove", "borrow", "reserve", "review"),
    "loans": ("renew", "return"),
    "fines": ("pay",),
    "reservations": ("cancel",),
    "reviews": ("remove",),
}.items():
    for action in actions:
        add_refusals(f"{kind}/{MISSING}/{action}")
