"""PostgreSQL for the workload `bank`: one row for each account. PGUSER and PGPASSWORD give the login."""

import psycopg

from laila.testing import fail, ok

TABLE = "create table if not exists accounts (bank text, id int, balance int, primary key (bank, id))"
OPEN = "insert into accounts values (%s, %s, %s) on conflict do nothing"
READ = "select balance from accounts where bank = %s order by id"
WRITE = "update accounts set balance = %s where bank = %s and id = %s"


class Client:
    def __init__(self, node, level="repeatable read"):
        self.node, self.level = node, level

    def invoke(self, op):  # an exception is an unknown outcome
        url = f"postgresql://{self.node.address(5432)}/postgres?connect_timeout=2"
        try:
            with psycopg.connect(url, options="-c lock_timeout=1000") as db:  # commits on exit
                db.execute(f"set transaction isolation level {self.level}")
                return ok(self.work(db, op.op, op.key, op.value))
        except (psycopg.errors.SerializationFailure, psycopg.errors.LockNotAvailable) as error:
            return fail(str(error))

    def work(self, db, op, bank, value):
        if op == "open":
            db.execute(TABLE)
            return db.cursor().executemany(OPEN, [(bank, *account) for account in enumerate(value)])
        balances = [balance for (balance,) in db.execute(READ, [bank])]
        if op == "balances":
            return balances
        if balances[value["from"]] < value["amount"]:
            return False
        for account, change in sorted(
            {value["from"]: -value["amount"], value["to"]: value["amount"]}.items()
        ):
            db.execute(WRITE, [balances[account] + change, bank, account])
        return True
