"""Lost updates whose statements are sent by helpers, decorators and middleware. The line that decides is marked."""

import functools
import os
import threading
import time

import flask
from sqlalchemy import Column, Integer, Text, create_engine, text, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session, declarative_base

app = flask.Flask(__name__)
engine = create_engine(os.environ["DATABASE_URL"])
Base = declarative_base()


class Member(Base):
    __tablename__ = "members"
    id = Column(Integer, primary_key=True)
    points = Column(Integer, default=0)
    stars = Column(Integer, default=0)
    notes = Column(Text, default="")
    status = Column(Integer, default=0)


class Locker(Base):
    __tablename__ = "lockers"
    id = Column(Integer, primary_key=True)


class Category(Base):
    __tablename__ = "categories"
    id = Column(Integer, primary_key=True)


class Mishap(Base):
    __tablename__ = "mishaps"
    id = Column(Integer, primary_key=True)


@app.before_request
def begin():
    flask.g.session = Session(engine)
    flask.g.queue = []
    if "preload" in flask.request.args:
        flask.g.member = lookup()
    if "greet" in flask.request.args:
        lookup().stars += 1  # decides


@app.after_request
def end(response):
    with flask.g.session as session:
        for statement in flask.g.queue:
            session.execute(text(statement))  # stores
        session.commit()
    return response


@app.errorhandler(IntegrityError)
def apologize(error):
    flask.g.session.rollback()
    flask.g.session.add(Mishap())
    return "", 409


def route(view):
    @app.post(f"/{view.__name__}")
    @functools.wraps(view)
    def answer():
        view()
        flask.g.session.flush()
        return ""

    return view


def lookup():
    return flask.g.session.get(Member, 1)


def overwrite(points):
    flask.g.session.execute(text(f"UPDATE members SET points = {points}"))


def bump(column):
    member = lookup()
    setattr(member, column, getattr(member, column) + 1)


def bump_and_answer(column):
    value = getattr(lookup(), column) + 1
    flask.g.session.execute(update(Member).values({column: value}))
    return flask.Response(status=204)


def reward():
    overwrite(lookup().points + 1)  # decides


@route
def through_service():
    reward()


@route
def through_same_service():
    reward()


@route
def through_generic_helper():
    bump("stars")  # decides


@route
def through_answering_helper():
    bump_and_answer("status")  # decides


def promote():
    lookup().stars += 2  # decides


@route
def after_another_read():
    assert lookup().id  # the session forgets this object
    promote()


def ensure_category():
    if not flask.g.session.query(Category).count():
        flask.g.session.add(Category())  # decides


@route
def irregular_plural():
    ensure_category()


@route
def flushed_later():
    member = lookup()
    member.points += 1  # decides
    if os.getenv("SECOND_COUNTER"):
        member.stars += 1
        member.notes += "!"


class Traced:
    def __init__(self, view):
        self.__name__ = view.__name__
        self.view = view

    def __call__(self):
        self.view()


def with_member(view):
    return functools.wraps(view)(lambda: view(lookup()))


@route
@Traced
@with_member
def decorated(member):
    member.points += 1  # decides


@route
def preloaded():
    overwrite(flask.g.member.points + 1)  # decides


@route
def queued():
    flask.g.queue.append(f"UPDATE members SET points = {lookup().points + 1}")


@route
def handled():
    if not flask.g.session.get(Locker, 1):
        flask.g.session.add(Locker(id=1))  # decides


@route
def innocent():
    pass


first_request = threading.Lock()


@route
def slow_when_second():
    if not first_request.acquire(blocking=False):
        end = time.monotonic() + 2
        while time.monotonic() < end:
            pass
        reward()
        return
    reward()
    first_request.release()


@route
def after_a_lock():
    """A lock that ends too early. The sleep lets a request that has waited for it catch up."""
    flask.g.session.execute(text("LOCK TABLE lockers IN EXCLUSIVE MODE"))
    flask.g.session.add(Locker())
    flask.g.session.commit()
    points = lookup().points
    time.sleep(0.05)
    overwrite(points + 1)
