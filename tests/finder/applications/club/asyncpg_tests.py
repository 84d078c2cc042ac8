"""Starlette with a pool of asyncpg."""

import os
import unittest

import asyncpg
import httpx
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route


async def score(request):
    async with request.app.state.pool.acquire() as connection, connection.transaction():
        points = await connection.fetchval("SELECT points FROM members")
        await connection.execute("UPDATE members SET points = $1", points + 1)
    return Response()


class Club(unittest.IsolatedAsyncioTestCase):
    async def test_score(self):
        app = Starlette(routes=[Route("/points", score, methods=["POST"])])
        async with asyncpg.create_pool(os.environ["DATABASE_URL"], min_size=1) as app.state.pool:
            await app.state.pool.execute("CREATE TABLE members (id int PRIMARY KEY, points int)")
            await app.state.pool.execute("INSERT INTO members VALUES (1, 0)")
            await httpx.AsyncClient(transport=httpx.ASGITransport(app)).post("http://club/points")
            assert await app.state.pool.fetchval("SELECT points FROM members") == 1
