"""The models and the logic that the applications in Flask and in FastAPI share."""

import os

from sqlalchemy import ForeignKey, String, UniqueConstraint, select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

FIXED = bool(os.getenv("FIXED"))
CONFLICT = IntegrityError if FIXED else ()


class Base(DeclarativeBase):
    id: Mapped[int] = mapped_column(primary_key=True)


class Member(Base):
    __tablename__ = "members"
    name: Mapped[str] = mapped_column(String(20), unique=True)
    points: Mapped[int] = mapped_column(default=0)


class Badge(Base):
    __tablename__ = "badges"
    __table_args__ = (UniqueConstraint("member_id"),) if FIXED else ()
    member_id: Mapped[int] = mapped_column(ForeignKey("members.id"))


def join(session, name):
    if session.scalar(select(Member).filter_by(name=name)):
        return 409
    try:
        session.add(Member(name=name))
        session.commit()
    except CONFLICT:
        return 409
    return 201


def award(session, name):
    member = session.scalar(select(Member).filter_by(name=name))
    if not session.scalar(select(Badge).filter_by(member_id=member.id)):
        try:
            session.add(Badge(member_id=member.id))
            session.commit()
        except CONFLICT:
            session.rollback()
    return 200


def score(session, name):
    query = select(Member).filter_by(name=name)
    session.scalar(query.with_for_update() if FIXED else query).points += 1
    session.commit()
    return 200


ACTIONS = {"members": join, "badges": award, "points": score}
