"""Shadow databases: temporary ones with the schema and the rows of a test, in which copies of its requests commit.

The lab has no connection of its own here. It writes the SQL, and an agent in the test's environment runs it with the
project's driver. So this needs no credentials, no client programs such as pg_dump, and no route to the server.
"""
