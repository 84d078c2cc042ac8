"""Each entry of the table "What is supported" has a test in test_in_process.py that races an application with it."""

import ast
import re
from pathlib import Path

FINDER = Path(__file__).parents[1]
PAGE = FINDER.parents[1] / "docs/test/races.md"
FILLERS = {"also", "and", "as", "built", "later", "may", "on", "or", "such", "those", "with"}
# For a test and a file of the club that it runs: its entries, each with the code in either that exercises it.
PYTHON = {
    ("test_the_oldest_python_and_postgres", "flask_tests.py"): {
        "Python 3.8": '"3.8"',
        "PostgreSQL 13": "postgres13",
    },
    ("test_django_races_name_their_lines_and_their_remedies_fix_them", "django_club/club/tests.py"): {
        "Django": "django.test",
        "DRF": "rest_framework",
        "their own test clients": "self.client",
        "Django's": "DJANGO",
        "Django's ORM": "Member.objects",
        "MySQL": '("mysql", "mysql")',
        "MariaDB": "mariadb",
        "roll back": "(TestCase)",
    },
    ("test_sqlalchemy", "flask_tests.py"): {
        "Flask": "flask_tests",
        "WebTest": "webtest.TestApp",
        "unittest": "UNITTEST",
        "SQLite": '"sqlite"',
        "SQLAlchemy": "sqlalchemy.orm",
        "sync": "create_engine",
        "commit": "engine.connect()",
    },
    ("test_sqlalchemy", "fastapi_tests.py"): {
        "FastAPI": "fastapi_tests",
        "httpx": "httpx.AsyncClient",
        "pytest": "PYTEST",
        "xdist": "-n2",
        "async": "+asyncpg",
        "share their session": "dependency_overrides",
    },
    ("test_a_pool_of_asyncpg", "asyncpg_tests.py"): {"Starlette": "Starlette(", "asyncpg": "create_pool"},
    ("test_a_driver_without_an_orm", "plain.py"): {"psycopg2": "psycopg2", "PyMySQL": '"pymysql"]'},
    ("test_the_shadow_is_removed", "plain.py"): {"psycopg": '"psycopg"'},
    ("test_junit_annotations_and_known_findings", "plain.py"): {"sqlite3": 'use("sqlite3")'},
}
NODE = {
    ("test_supertest", "node/app.js"): {"Express": "express()", "jest": "jest", "vitest": "vitest"},
    ("test_supertest", "node/stores.js"): {
        "`pg`": 'require("pg")',
        "`mongodb`": 'require("mongodb")',
        "MongoDB": '"mongodb", ',
        "commit": "pool.query",
    },
    ("test_nothing_passes_silently_or_leaves_the_guard_in_node", "node/styles.test.js"): {"Koa": "new Koa"},
    ("test_a_response_waits_for_its_races", "node/responses.test.js"): {
        "Node 18": '"18"',
        "PostgreSQL 13": "postgres13",
        "Fastify": "request(fastify.server)",
        "another user of `http`": "http.createServer",
        "supertest": 'require("supertest")',
        "Knex": 'require("knex")',
        "Mongoose": 'require("mongoose")',
    },
}


def test_the_table_has_exactly_the_tested_entries():
    table = PAGE.read_text().partition("## What is supported\n\n")[2].partition("\n\n")[0]
    rows = [line.split("|")[2:-1] for line in table.splitlines()]
    for cells, tests in zip(zip(*rows, strict=True), (PYTHON, NODE), strict=True):
        text = "|".join(cells)
        for entry in sorted(set().union(*tests.values()), key=len, reverse=True):
            assert entry in text
            text = text.replace(entry, " ")
        assert set(re.findall(r"\w+", text)) <= FILLERS


def test_each_entry_is_exercised_by_its_test():
    source = (FINDER / "races/test_in_process.py").read_text()
    functions = {node.name: node for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)}
    for (name, file), entries in (PYTHON | NODE).items():
        test = functions[name]
        first = min(node.lineno for node in (test, *test.decorator_list))
        code = "\n".join(source.splitlines()[first - 1 : test.end_lineno])
        code += (FINDER / "applications/club" / file).read_text()
        assert [entry for entry, sign in entries.items() if sign not in code] == [], name
