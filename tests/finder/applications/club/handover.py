"""Lost points whose statements a thread, a task or a later flush sends, and routes whose copies do not get through."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor

from alchemy import Member
from fastapi import FastAPI
from fastapi.concurrency import run_in_threadpool
from sqlalchemy import create_engine, text, update
from sqlalchemy.orm import Session

app = FastAPI()
engine = create_engine(os.environ["DATABASE_URL"])
pool = ThreadPoolExecutor()
lock = threading.Lock()


def execute(sql):
    with engine.begin() as connection:
        result = connection.execute(text(sql))
        return result.scalar() if result.returns_rows else None


def save(points):
    execute(f"UPDATE members SET points = {points}")  # writes


@app.post("/executor")
def in_executor():
    points = execute("SELECT points FROM members")  # reads
    pool.submit(execute, f"UPDATE members SET points = {points + 1}").result()  # writes


@app.post("/threadpool")
async def in_threadpool():
    with Session(engine) as session:
        member = await run_in_threadpool(session.get, Member, 1)  # reads
        member.points += 1  # writes
        await run_in_threadpool(session.commit)


@app.post("/task")
async def in_task():
    async def store(sql):
        execute(sql)

    points = execute("SELECT points FROM members")  # reads
    await asyncio.gather(store(f"UPDATE members SET points = {points + 1}"))  # writes


@app.post("/unawaited")
def unawaited():
    points = execute("SELECT points FROM members")  # reads
    pool.submit(save, points + 1)
    app.state.wait_for_job()


@app.post("/beside-a-change")
def beside_a_change():
    with Session(engine, autoflush=False) as session:
        member = session.get(Member, 1)  # reads
        member.name = "bob"
        session.connection().execute(update(Member).values(points=member.points + 1))  # writes
        session.expunge(member)
        session.commit()


@app.post("/assigned-twice")
def assigned_twice():
    with Session(engine) as session:
        member = session.get(Member, 1)  # reads
        member.points = max(member.points, 0)
        member.points += 1  # writes
        session.commit()


@app.post("/stuck-in-thread")
def stuck_in_thread():
    save(1)
    app.state.tickets.acquire()


@app.post("/stuck-in-task")
async def stuck_in_task():
    save(2)
    if not app.state.tickets.acquire(blocking=False):
        await asyncio.Event().wait()


@app.post("/locked")
def locked():
    with lock:
        save(4)


@app.post("/once")
def once():
    execute("INSERT INTO badges (member_id) VALUES (1)")
    if app.state.tickets.acquire(blocking=False):
        execute("UPDATE members SET points = 3")  # is skipped
