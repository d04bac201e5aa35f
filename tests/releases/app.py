"""The WSGI application of `make bench PART=releases`. A page is the name of its container."""

import contextlib
import os
import socket
import time

MODE = os.environ["MODE"]

# gunicorn listens before its workers load this file.
if MODE == "missing-variable":
    time.sleep(0.5)
    DATABASE_URL = os.environ["DATABASE_URL"]
elif MODE == "slow-silent":
    time.sleep(60)
elif MODE == "sqlite":
    import sqlite3

    DATABASE = sqlite3.connect("/data/visits.db", isolation_level=None)
    DATABASE.execute("create table if not exists visits (time real)")


def status(method, path):
    if MODE == "errors":
        return "500 Internal Server Error"
    if MODE == "memory":
        # Without the pause, new workers would use all CPUs.
        time.sleep(0.5)
        _ = b"x" * 2**28
    if MODE == "slow-503" and time.time() < int(os.environ["STARTED"]) + 60:
        return "503 Service Unavailable"
    if MODE == "root-401" and path == "/":
        return "401 Unauthorized"
    if MODE == "root-503" and path == "/":
        return "503 Service Unavailable"
    if MODE == "database":
        with contextlib.suppress(OSError), socket.create_connection(("db", 5432), timeout=0.5):
            return "200 OK"
        return "500 Internal Server Error"
    if MODE == "sqlite" and method == "POST":
        DATABASE.execute("insert into visits values (?)", [time.time()])
    return "200 OK"


def application(environ, start_response):
    environ["wsgi.input"].read()
    body = socket.gethostname().encode()
    start_response(status(environ["REQUEST_METHOD"], environ["PATH_INFO"]), [("Content-Length", str(len(body)))])
    return [body]
