"""The relay and both agents give the same answer to "is this a write?"."""

import json
import shutil
import subprocess
import sys

import pytest

from laila.finder.command.program import install_hooks
from laila.lab.remote.protocols import mysql, sql
from laila.lab.remote.protocols.writes import is_mongodb_write

pytestmark = pytest.mark.real
CASES = [
    ("PostgreSQL", 'UPDATE"t" SET n = 1', True),
    ("PostgreSQL", "/* don't */ -- select\n DELETE/**/FROM t", True),
    ("PostgreSQL", "MERGE INTO t USING s ON true WHEN MATCHED THEN DELETE", True),
    ("PostgreSQL", 'WITH a AS (SELECT 1) /* then */ UPDATE "s"."t" SET n = 1', True),
    ("PostgreSQL", "WITH a AS (INSERT INTO t VALUES (1) RETURNING n) SELECT * FROM a", True),
    ("PostgreSQL", "SELECT 1; UPDATE t SET n = 1", True),
    ("PostgreSQL", "SELECT '\\'; UPDATE t SET n = 1", True),
    ("PostgreSQL", "SELECT a #> $1, a$b$ FROM t; INSERT INTO t VALUES ($2)", True),
    ("PostgreSQL", "CALL lend(1)", True),
    ("PostgreSQL", "DO $$ BEGIN PERFORM lend(1); END $$", True),
    ("PostgreSQL", 'COPY "t" (n) FROM STDIN', True),
    ("PostgreSQL", "CREATE OR REPLACE FUNCTION pg_temp.f() AS $f1$ BEGIN INSERT INTO t $f1$; SELECT 1", True),
    ("PostgreSQL", "COPY (SELECT n FROM t) TO STDOUT", False),
    ("PostgreSQL", "SELECT n FROM t FOR\nUPDATE OF t", False),
    ("PostgreSQL", "WITH a AS (SELECT n FROM t FOR UPDATE) SELECT (replace (n, 'a', 'b')) FROM a", False),
    ("PostgreSQL", "WITH a AS (SELECT '(update t ') SELECT 1", False),
    ("PostgreSQL", "SELECT E'\\'; delete from t', $a1$; delete from t$a1$, \"; delete from t\"", False),
    ("PostgreSQL", "SELECT 1 -- ; delete from t", False),
    ("PostgreSQL", "SELECT count(*) merge FROM t", False),
    ("PostgreSQL", "EXPLAIN (FORMAT JSON) UPDATE t SET n = 1", False),
    ("PostgreSQL", "CREATE TABLE a (n int REFERENCES t (n) ON\nDELETE CASCADE)", False),
    ("MySQL", "REPLACE `t` (n) VALUES (1)", True),
    ("MySQL", "# don't\nUPDATE t SET n = 'a'", True),
    ("MySQL", "/* posts#like, don't */ UPDATE t SET n = 'a'", True),
    ("MySQL", "LOAD DATA LOCAL INFILE 'rows' INTO TABLE t", True),
    ("MySQL", "SELECT 'a\\'; delete from t', \"\\\"; delete from t\", `; delete from t`", False),
    ("SQLite", "INSERT OR REPLACE INTO t VALUES (1)", True),
    ("SQLite", "SELECT [; delete from t] FROM t", False),
    ("MongoDB", ["findAndModify", []], True),
    ("MongoDB", ["bulkWrite", []], True),
    ("MongoDB", ["aggregate", [{"$match": {}}, {"$merge": {"into": "t"}}]], True),
    ("MongoDB", ["aggregate", [{"$out": "t"}]], True),
    ("MongoDB", ["aggregate", [{"$match": {"n": "$out"}}]], False),
    ("MongoDB", ["find", []], False),
]
RELAY = {
    "PostgreSQL": lambda text: sql.describe(text).writes,
    "MySQL": lambda text: sql.describe(mysql.in_standard_sql(text.encode())).writes,
    "MongoDB": lambda command: is_mongodb_write(*command),
}
PYTHON = """
import json, sys
from laila_lab_races.tracing import Statement
print(json.dumps([Statement(text, protocol).writes for protocol, text, _ in json.loads(sys.argv[1])]))
"""
NODE = """
const {isMongoWrite, isSqlWrite} = require("./node/writes.cjs");
const answer = ([protocol, sent]) => (protocol === "MongoDB" ? isMongoWrite(...sent) : isSqlWrite(sent));
console.log(JSON.stringify(JSON.parse(process.argv[1]).map(answer)));
"""


@pytest.mark.parametrize(
    ("agent", "protocols"),
    [
        pytest.param(None, RELAY, id="relay"),
        pytest.param([sys.executable, "-Sc", PYTHON], ("PostgreSQL", "MySQL", "SQLite"), id="python"),
        pytest.param(["node", "-e", NODE], ("PostgreSQL", "MongoDB"), id="node"),
    ],
)
def test_a_write_is_told_from_a_read(agent, protocols, tmp_path):
    cases = [case for case in CASES if case[0] in protocols]
    if agent is None:
        answers = [RELAY[protocol](sent) for protocol, sent, _ in cases]
    elif shutil.which(agent[0]):
        install_hooks(tmp_path)
        answers = json.loads(subprocess.check_output([*agent, json.dumps(cases)], cwd=tmp_path))
    else:
        pytest.skip(f"there is no {agent[0]}")
    assert [case for case, answer in zip(cases, answers, strict=True) if answer != case[2]] == []
