# Run it as `gunicorn --workers 2 web:app`, with or without --preload
import os

import laila

cluster = laila.connect()


def app(environ, start_response):
    visits = cluster.update("visits", lambda count: count + 1, default=0).data
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [f"visit {visits}, served by process {os.getpid()}\n".encode()]
