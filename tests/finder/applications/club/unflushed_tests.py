"""These tests leave changes unflushed in the session that they share. Each route loses a point only with its change."""

import asyncio
import os
import threading
import unittest

import httpx
from alchemy import Badge, Base, Member
from fastapi import FastAPI, Response
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, relationship

Member.badges = relationship(Badge, cascade="all, delete-orphan")
app = FastAPI()


def score(session, is_allowed):
    member = session.get(Member, 1)
    if not is_allowed(member):
        return 403
    member.points += 1
    session.commit()
    return 200


def add_route(path, action, *args):
    async def view():
        return Response(status_code=await app.state.session.run_sync(action, *args))

    app.post(path)(view)


def has_no_badge(session):
    session.flush()
    return score(session, lambda _: not session.scalar(select(Badge)))


def only_commit(session):
    session.commit()
    return 200


add_route("/other-row", score, lambda member: True)
add_route("/same-row", score, lambda member: member.name == "bob")
add_route("/added", score, lambda member: len(member.badges) == 2)
add_route("/deleted", has_no_badge)
add_route("/unshared", score, lambda member: member.name == "ada")
add_route("/locked", score, lambda member: True)
add_route("/idle", only_commit)


class Club(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        engine = create_async_engine(os.environ["DATABASE_URL"])
        self.addAsyncCleanup(engine.dispose)
        connection = await self.enterAsyncContext(engine.connect())
        await connection.run_sync(Base.metadata.create_all)
        self.session = AsyncSession(connection, autoflush=bool(os.getenv("AUTOFLUSH")))
        app.state.session = self.session
        self.ada = Member(name="ada", badges=[Badge()])
        self.eve = Member(name="eve")
        self.session.add_all([self.ada, self.eve])
        await self.session.flush()

    async def post(self, path):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://club") as client:
            assert (await client.post(path)).status_code == 200

    async def test_other_row(self):
        self.session.add(Badge(member_id=self.eve.id))
        await self.post("/other-row")

    async def test_same_row(self):
        self.ada.name = "bob"
        await self.post("/same-row")

    async def test_added(self):
        self.ada.badges.append(Badge())
        await self.post("/added")

    async def test_deleted(self):
        await self.session.delete(self.ada.badges[0])
        await self.post("/deleted")

    async def test_a_session_that_is_not_shared(self):
        with Session() as own:
            own.add(Member(name="ada"))
            await self.post("/unshared")

    async def test_an_object_that_cannot_be_copied(self):
        self.ada.name = "bob"
        self.ada.lock = threading.Lock()
        await self.post("/locked")

    async def test_a_route_that_writes_nothing_itself(self):
        self.ada.name = "bob"
        await self.post("/idle")
