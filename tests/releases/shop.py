"""The WSGI application with several routes of `make bench PART=releases`. It is also its own internal API.

It runs as one process, because it keeps its logins and the used tokens in memory.
"""

import http.client
import os
import secrets
import socket
from http import HTTPStatus
from http.cookies import SimpleCookie
from urllib.parse import parse_qs

MODE = os.environ["MODE"]
VERSION = int(os.environ["VERSION"])
HAS_API = "API" in os.environ

PAGES = {"/", "/page", "/products", "/cart", "/search", "/about"}
# Each version of the mode "renamed-routes" has other names for two pages.
RENAMED_PAGES = [f"/{page}/v{VERSION}" for page in ("offers", "help")]

logins = set()
used_tokens = set()
reused_tokens = []


def call_api(path):
    connection = http.client.HTTPConnection(os.environ["API"], 8000, timeout=5)
    try:
        connection.request("POST", path)
        response = connection.getresponse()
        body = response.read().decode()
    except OSError as error:
        # gunicorn would take it for an error of the client's connection, and send no response.
        raise RuntimeError("the API is unreachable") from error
    finally:
        connection.close()
    if response.status >= 500:
        raise RuntimeError(f"the API returned {response.status} for {path}")
    return body


def serve_api(path):
    if path == "/api/reuses":
        return str(len(reused_tokens))
    if path.startswith("/api/tokens/"):
        if path in used_tokens:
            reused_tokens.append(path)
            return "used"
        used_tokens.add(path)
    return "valid"


def redeem(token):
    return call_api(f"/api/tokens/{token}") == "valid"


def respond(status, body=None, headers=()):
    return HTTPStatus(status), socket.gethostname() if body is None else body, list(headers)


def post(path):
    if path.startswith("/api/"):
        return respond(200, serve_api(path))
    if path == "/reuses":
        return respond(200, call_api("/api/reuses"))
    if path == "/login":
        login = secrets.token_hex()
        logins.add(login)
        return respond(200, headers=[("Set-Cookie", f"login={login}")])
    if path == "/orders" and MODE == "broken-write":
        raise LookupError("no such column: orders.currency")
    return respond(200 if path in ("/orders", "/comments", "/page") else 404)


def get(path, query, cookies):
    if path == "/cart" and MODE == "broken-route":
        raise LookupError("no such table: carts")
    if path == "/products" and HAS_API:
        call_api("/api/stock")
    if path == "/search" and "'" in query.get("q", [""])[0]:
        raise ValueError("syntax error in the query")
    if not query.get("number", ["1"])[0].isdigit():
        return respond(400)
    if path == "/account":
        is_logged_in = "login" in cookies and cookies["login"].value in logins
        return respond(200) if is_logged_in else respond(302, headers=[("Location", "/login")])
    if path.startswith("/confirm/"):
        return respond(200 if redeem(path.removeprefix("/confirm/")) else 404)
    if path == "/oauth/callback":
        if not redeem(query["code"][0]):
            raise PermissionError("invalid_grant")
        return respond(302, headers=[("Location", "/")])
    if MODE == "renamed-routes" and path in ("/", *RENAMED_PAGES):
        return respond(200, " ".join(RENAMED_PAGES))
    return respond(200 if path in PAGES else 404)


def route(environ):
    method, path = environ["REQUEST_METHOD"], environ["PATH_INFO"]
    if MODE == "errors":
        raise LookupError("no such table: stock")
    if MODE == "maintenance":
        return respond(503, "Down for maintenance")
    if method == "POST":
        return post(path)
    if method in ("GET", "HEAD"):
        return get(path, parse_qs(environ["QUERY_STRING"]), SimpleCookie(environ.get("HTTP_COOKIE", "")))
    return respond(501)


def application(environ, start_response):
    """gunicorn logs an exception with its traceback, and answers 500."""
    environ["wsgi.input"].read()
    status, body, headers = route(environ)
    headers += [("Content-Type", "text/html"), ("Content-Length", str(len(body)))]
    start_response(f"{status.value} {status.phrase}", headers)
    return [body.encode()]
