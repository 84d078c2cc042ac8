"""PostgreSQL for the workload `transactions`: one row for each list. PGUSER and PGPASSWORD give the login."""

import psycopg

from laila.testing import fail, ok

APPEND = "insert into lists values (%s, array[%s]) on conflict (key) do update set v = lists.v || excluded.v"


class Client:
    def __init__(self, node, level="serializable"):
        self.node, self.level, self.db = node, level, None

    def invoke(self, op):
        try:
            if self.db is None or self.db.closed:
                url = f"postgresql://{self.node.address(5432)}/postgres?connect_timeout=2"
                self.db = psycopg.connect(url, autocommit=True, options="-c lock_timeout=100")
                self.db.execute("create table if not exists lists (key text primary key, v int[])")
            self.db.execute(f"begin isolation level {self.level}")
            steps = [self.step(*step) for step in op.value]
        except psycopg.Error as error:  # no commit was sent
            if self.db is not None and not self.db.closed:
                self.db.rollback()
            return fail(str(error))
        try:
            self.db.commit()  # any other exception here is an unknown outcome
        except psycopg.errors.SerializationFailure as error:
            return fail(str(error))
        return ok(steps)

    def step(self, what, key, element):
        if what == "append":
            self.db.execute(APPEND, [key, element])
            return [what, key, element]
        row = self.db.execute("select v from lists where key = %s", [key]).fetchone()
        return [what, key, row[0] if row else []]

    def close(self):
        return self.db and self.db.close()
