"""Lends books, with its data in PostgreSQL, MySQL or MongoDB. The bugs: no unique index backs the check for a loan,
a counter is read and written back, an edit writes the whole row, and a fine is stored again if its reply is lost.
"""

import os
import uuid
from contextlib import closing

from service import BUG, serve


class Conflict(Exception):
    status = 409


class Sql:
    def __init__(self, connect):
        self._connect = connect
        unique = "" if BUG else "UNIQUE"
        self.run(f"CREATE TABLE IF NOT EXISTS loans (book varchar(80) {unique})")
        self.run("CREATE TABLE IF NOT EXISTS fines (id varchar(80) UNIQUE, book varchar(80))")
        self.run(
            "CREATE TABLE IF NOT EXISTS books (book varchar(80) UNIQUE, title text, shelf text, likes int)"
        )

    def run(self, text, *values):
        with closing(self._connect()) as connection:
            cursor = connection.cursor()
            try:
                cursor.execute(text, values)
            except Exception as error:
                if "uplicate" in str(error):
                    raise Conflict from error
                raise
            names = [column[0] for column in cursor.description or ()]
            rows = [dict(zip(names, row, strict=True)) for row in cursor.fetchall()] if names else []
            connection.commit()
            return rows

    def find(self, table, book):
        return self.run(f"SELECT * FROM {table} WHERE book = %s", book)

    def insert(self, table, **row):
        self.run(
            f"INSERT INTO {table} ({', '.join(row)}) VALUES ({', '.join(['%s'] * len(row))})", *row.values()
        )

    def update(self, book, **row):
        self.run(f"UPDATE books SET {' = %s, '.join(row)} = %s WHERE book = %s", *row.values(), book)

    def like(self, book):
        self.run("UPDATE books SET likes = likes + 1 WHERE book = %s", book)


class Documents:
    def __init__(self):
        import pymongo

        self._db, self._duplicate = pymongo.MongoClient("db").library, pymongo.errors.DuplicateKeyError
        for table, field in [("books", "book"), ("fines", "id"), *([] if BUG else [("loans", "book")])]:
            self._db[table].create_index(field, unique=True)

    def find(self, table, book):
        return list(self._db[table].find({"book": book}, {"_id": False}))

    def insert(self, table, **row):
        try:
            self._db[table].insert_one(row)
        except self._duplicate as error:
            raise Conflict from error

    def update(self, book, **row):
        self._db.books.update_one({"book": book}, {"$set": row})

    def like(self, book):
        self._db.books.update_one({"book": book}, {"$inc": {"likes": 1}})


def open_database(kind):
    if kind == "mongodb":
        return Documents()
    if kind == "mysql":
        import pymysql

        return Sql(lambda: pymysql.connect(host="db", user="app", database="app", read_timeout=2))
    import pg8000.dbapi

    return Sql(lambda: pg8000.dbapi.connect("postgres", host="db", timeout=2))


def add(book):
    db.insert("books", book=book, title="", shelf="", likes=0)


def borrow(book):
    if db.find("loans", book):
        raise Conflict
    db.insert("loans", book=book)


def like(book):
    if BUG:
        db.update(book, likes=db.find("books", book)[0]["likes"] + 1)
    else:
        db.like(book)


def edit(book, field, value):
    row = {name: db.find("books", book)[0][name] for name in ("title", "shelf")} if BUG else {}
    db.update(book, **row | {field: value})


def fine(book):
    id = uuid.uuid4().hex
    try:
        db.insert("fines", id=id, book=book)
    except Exception:
        try:
            db.insert("fines", id=uuid.uuid4().hex if BUG else id, book=book)
        except Conflict:
            return


def show(book):
    return db.find("books", book)[0]


db = open_database(os.environ["DATABASE"])
serve(add, borrow, like, edit, fine, show)
