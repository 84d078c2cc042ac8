"""The same lost point in several styles, each of which once hid it."""

import os
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Annotated, Any

import alchemy
import cachelib
import fakeredis
import sqlalchemy.orm
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from psycopg.rows import dict_row
from psycopg_pool import AsyncConnectionPool, ConnectionPool

URL = os.environ["DATABASE_URL"]
READ, WRITE = "SELECT points FROM members", "UPDATE members SET points = %s + 1"
pool = ConnectionPool(URL, min_size=1, kwargs={"row_factory": dict_row}, open=False)
async_pool = AsyncConnectionPool(URL, min_size=1, open=False)
executor, redis, cache = ThreadPoolExecutor(), fakeredis.FakeRedis(), cachelib.SimpleCache()
engine = sqlalchemy.create_engine(URL.replace(":", "+psycopg:", 1))


@asynccontextmanager
async def lifespan(app):
    with pool:
        async with async_pool:
            yield


app = FastAPI(lifespan=lifespan)


def save_points(connection, points):
    connection.execute(WRITE, [points])


@app.post("/step1")
@app.post("/step2")
def branches(locks: bool):
    with pool.connection() as connection:
        if locks:
            save_points(connection, connection.execute(f"{READ} FOR UPDATE").fetchone()["points"])
        else:
            save_points(connection, connection.execute(READ).fetchone()["points"])


def job():
    with pool.connection() as connection:
        save_points(connection, connection.execute(READ).fetchone()["points"])


@app.post("/executor")
def in_executor():
    executor.submit(job).result()


@app.post("/once")
def once():
    if redis.set("done", 1, nx=True) and cache.add("done", 1):
        job()


@app.post("/async")
async def with_async_pool():
    async with async_pool.connection() as connection:
        cursor = await connection.execute(READ)
        await connection.execute(WRITE, await cursor.fetchone())


def get_session():
    raise NotImplementedError


def get_member():
    raise NotImplementedError


@app.post("/me")
def own_points(session: Annotated[Any, Depends(get_session)], member: Annotated[Any, Depends(get_member)]):
    member.points += 1
    session.add(member)
    session.commit()


@app.post("/pipeline")
def in_pipeline():
    with pool.connection() as connection, connection.pipeline():
        save_points(connection, 0)


@app.post("/unknown")
def through_unknown_library():
    pass


class Club(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        alchemy.Base.metadata.create_all(engine)
        cls.client = cls.enterClassContext(TestClient(app))
        session = cls.enterClassContext(sqlalchemy.orm.Session(engine))
        session.add(member := alchemy.Member(name="ada"))
        session.commit()
        app.dependency_overrides = {get_session: lambda: session, get_member: lambda: member}

    def post(self, path):
        assert self.client.post(path).is_success


PATHS = (
    "step1?locks=1",
    "step2?locks=1",
    "step2?locks=0",
    "executor",
    "once",
    "async",
    "me",
    "pipeline",
    "unknown",
)
for number, path in enumerate(PATHS):
    setattr(Club, f"test_{number}", lambda self, path=path: self.post(path))
