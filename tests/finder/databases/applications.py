"""An application's side of each database server, with the same few operations."""
# ruff: noqa: S106, S107, S608  # the servers live for one test run

from __future__ import annotations

import psycopg
import pymongo
import pymysql

from laila.finder.databases.endpoint import Endpoint, Login
from laila.finder.databases.mongodb import MongoDbRows
from laila.finder.databases.mysql import MySqlRows
from laila.finder.databases.postgres import PostgresRows
from tests.lab.remote.servers import MariaDbServer, MongoDbServer, MySqlServer
from tests.locks.servers import PASSWORD, PostgresServer


class _Restartable:
    def command(self):
        if not hasattr(self, "first_command"):
            self.first_command = [*super().command(), "--innodb-flush-log-at-trx-commit=1"]
            return self.first_command
        return [word for word in self.first_command if not word.startswith("--init-file")]


class RestartableMariaDb(_Restartable, MariaDbServer):
    pass


class RestartableMySql(_Restartable, MySqlServer):
    pass


class StandaloneMongoDb(MongoDbServer):
    def command(self):
        return [word for word in super().command() if not word.startswith(("--replSet", "--oplogSize"))]


class SqlApplication:
    """A session. After `reset`, its database has only the table `items`."""

    ITEMS = "CREATE TABLE items (id int PRIMARY KEY, name varchar(20) UNIQUE)"

    def run(self, *statements):
        """Returns the rows of the last statement, or how many it has affected."""
        cursor = self.connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else cursor.rowcount

    def insert(self, key, name):
        self.run(f"INSERT INTO items VALUES ({key}, '{name}')")

    def rename(self, key, name):
        self.run(f"UPDATE items SET name = '{name}' WHERE id = {key}")

    def delete(self, key):
        self.run(f"DELETE FROM items WHERE id = {key}")

    def items(self):
        return dict(self.run("SELECT id, name FROM items"))

    def dump(self, *tables):
        return [sorted(map(repr, self.run(f"SELECT {self.ROW} FROM {table} t"))) for table in tables]

    def close(self):
        self.connection.close()


class PostgresApplication(SqlApplication):
    ROW = "t::text"

    def __init__(self, server, database="postgres"):
        self.port = server.port
        self.connection = psycopg.connect(server.url, dbname=database, autocommit=True)

    def reset(self):
        self.run("DROP SCHEMA public CASCADE", "CREATE SCHEMA public", self.ITEMS)

    def open_database(self, password=PASSWORD):
        return PostgresRows(Endpoint("127.0.0.1", self.port, Login("laila", password)))


class MySqlApplication(SqlApplication):
    ROW = "*"

    def __init__(self, server, database="shop"):
        self.port = server.port
        self.connection = pymysql.connect(
            host="127.0.0.1",
            port=server.port,
            user="app",
            password="sesame",
            database=database,
            autocommit=True,
            ssl_disabled=True,
        )

    def reset(self):
        self.run("DROP DATABASE shop", "CREATE DATABASE shop", "USE shop", self.ITEMS)

    def open_database(self, password="sesame"):
        return MySqlRows(Endpoint("127.0.0.1", self.port, Login("app", password)))


class MongoApplication:
    def __init__(self, server):
        self.port = server.port
        self.client = pymongo.MongoClient("127.0.0.1", server.port, directConnection=True, journal=True)
        self.collection = self.client.shop.items

    def reset(self):
        self.client.drop_database("shop")
        self.collection.create_index("name", unique=True)

    def open_database(self, password=""):
        return MongoDbRows(Endpoint("127.0.0.1", self.port, Login(password and "app", password)))

    def insert(self, key, name):
        self.collection.insert_one({"_id": key, "name": name})

    def rename(self, key, name):
        self.collection.update_one({"_id": key}, {"$set": {"name": name}})

    def delete(self, key):
        self.collection.delete_one({"_id": key})

    def items(self):
        return {item["_id"]: item["name"] for item in self.collection.find()}

    def close(self):
        self.client.close()


KINDS = {
    "postgres": (PostgresServer, PostgresApplication),
    "mariadb": (RestartableMariaDb, MySqlApplication),
    "mysql": (RestartableMySql, MySqlApplication),
    "mongodb": (StandaloneMongoDb, MongoApplication),
    "replica-set": (MongoDbServer, MongoApplication),
}
