"""The workloads of the small applications. None of them knows where its application's bug is."""

import json
from urllib.request import urlopen

from laila.testing import Model, RuleBasedWorkload, at_end, eventually, operation, unique


class Application(RuleBasedWorkload):
    def setup(self):
        self.acknowledged = set()

    def call(self, *path, node="api"):
        with urlopen(f"http://{self.nodes[node].address(8000)}/{'/'.join(path)}", b"", timeout=3) as response:
            return json.load(response)


class Counter(Model):
    initial = 0

    def step(self, value, call):
        return value + 1, value + 1


class Lock(Application):
    model = Counter

    @operation
    def increment(self):
        return self.call("increment", self.key)


class Cache(Application):
    pause = 0.1

    @operation(product=unique)
    def reduce_price(self, product):
        self.call("set_price", product, "10")
        self.call("price", product)
        self.call("set_price", product, "8")
        self.acknowledged.add(product)

    @eventually(within=5)
    def prices_are_current(self):
        stale = [product for product in self.acknowledged if self.call("price", product) != 8]
        assert not stale, f"stale: {stale}"


class Mailer(Application):
    @operation(mail=unique)
    def send(self, mail):
        self.call("send", self.key, mail)
        self.acknowledged.add(mail)

    @eventually(within=10)
    def all_mail_is_delivered(self):
        missing = self.acknowledged - set(self.call("delivered", self.key))
        assert not missing, f"not delivered: {missing}"


class Notes(Application):
    @operation(note=unique)
    def add(self, note):
        self.call("add", note)
        self.acknowledged.add(note)

    @at_end
    def no_note_is_lost(self):
        lost = self.acknowledged - set(self.call("notes", self.key))
        assert not lost, f"lost: {lost}"


class Booking(Application):
    @operation(booking=unique)
    def book(self, booking):
        self.call("book", booking)

    @eventually(within=1)
    def nobody_pays_for_nothing(self):
        stranded = self.call("stranded", self.key, node="bank")
        assert not stranded, f"paid, but neither seated nor refunded: {stranded}"


class Payments(Application):
    pause = 0.1

    @operation(item=unique, weight=5)
    def browse(self, item):
        self.call("browse", item)

    @operation(order=unique)
    def order(self, order):
        self.call("order", order)
        self.acknowledged.add(order)

    @at_end
    def each_order_is_charged_once(self):
        charges = self.call("charges", self.key, node="provider")
        assert len(charges) == len(set(charges)), f"charged twice: {sorted(charges)}"
        assert self.acknowledged <= set(charges), f"never charged: {self.acknowledged - set(charges)}"


class SignUp(Application):
    pause = 0.1

    def setup(self):
        self.call("migrate")

    @operation(name=range(100))
    def sign_up(self, name):
        self.call("sign_up", self.key, str(name))

    @at_end
    def names_are_unique(self):
        names = self.call("users", self.key)
        assert len(names) == len(set(names)), sorted(names)


class Echo(Application):
    pause = 0.1

    @operation(text=unique)
    def echo(self, text):
        self.call("echo", text)
