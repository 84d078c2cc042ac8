"""These tests share one session with the application, and commit nothing, not even their tables."""

import asyncio
import os
from typing import Annotated, Any

import alchemy
import httpx
import pytest
from fastapi import Depends, FastAPI, Response
from fastapi.testclient import TestClient
from sqlalchemy import create_engine, make_url
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

URL = make_url(os.environ["DATABASE_URL"])
IS_ASYNC = URL.get_dialect().is_async
app = FastAPI()


def get_session():
    raise NotImplementedError("the tests override it")


def add_route(path, action):
    def view(name: str, session: Annotated[Any, Depends(get_session)]):
        return Response(status_code=action(session, name))

    async def async_view(name: str, session: Annotated[Any, Depends(get_session)]):
        return Response(status_code=await session.run_sync(action, name))

    app.post(f"/{path}/{{name}}")(async_view if IS_ASYNC else view)


for route in alchemy.ACTIONS.items():
    add_route(*route)


def post(paths):
    with create_engine(URL).connect() as connection, TestClient(app) as client:
        alchemy.Base.metadata.create_all(connection)
        session = Session(connection, join_transaction_mode="create_savepoint")
        app.dependency_overrides[get_session] = lambda: session
        return [client.post(path).status_code for path in paths]


async def post_async(paths):
    engine = create_async_engine(URL)
    async with engine.connect() as connection:
        await connection.run_sync(alchemy.Base.metadata.create_all)
        session = AsyncSession(connection, join_transaction_mode="create_savepoint")
        app.dependency_overrides[get_session] = lambda: session
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://club") as client:
            statuses = [(await client.post(path)).status_code for path in paths]
    await engine.dispose()
    return statuses


@pytest.mark.parametrize("action", ["badges", "points"])
def test_member(action):
    paths = ["/members/ada", f"/{action}/ada"]
    assert (asyncio.run(post_async(paths)) if IS_ASYNC else post(paths)) == [201, 200]
