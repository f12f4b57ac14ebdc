"""The back end keeps the accounts, issues tokens, creates rooms, and serves the page.

It believes any name: put your sign-in into `user` before you let others reach it. Its files `users.db` and `jwt.key` are in the
current directory. The variable `GATEWAY_URL` says where browsers find the gateway.
"""

import os
import secrets
import sqlite3
import time
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import NoReturn

import jwt
from flask import Flask, Response, abort, request
from messenger import Account, Room

from trilogue import SyncClient

USUAL_GATEWAY_URL = "http://127.0.0.1:4437"

web = Flask(__name__)
web.config["GATEWAY_URL"] = os.environ.get("GATEWAY_URL", USUAL_GATEWAY_URL).rstrip("/")


@cache
def client() -> SyncClient:
    return SyncClient("backend").open()


def sql(query: str, *values: str) -> str:
    with closing(sqlite3.connect("users.db", isolation_level=None)) as db:
        db.executescript("PRAGMA secure_delete = ON; CREATE TABLE IF NOT EXISTS users (name UNIQUE, id UNIQUE)")
        return next(db.execute(query, values), [""])[0]


def refuse(status: int, reason: str) -> NoReturn:
    abort(Response(reason, status, mimetype="text/plain"))


def name_in(parameter: str) -> str:
    name = request.args.get(parameter, "").strip()
    if not (0 < len(name) <= 40 and name.isprintable() and name.strip(".") and "/" not in name):
        refuse(400, "a name has 1 to 40 characters, which must not include a slash or be only dots")
    return name


def user() -> str:
    return name_in("name")  # take the name from your own sign-in instead


def id_of(name: str) -> str:
    return sql("SELECT id FROM users WHERE name = ?", name) or refuse(404, "there is no such account")


def sign(subject: str, **rights: object) -> str:
    claims = {"sub": subject, "exp": time.time() + 600, "trilogue": rights}
    return jwt.encode(claims, jwt.Key.load(Path("jwt.key").read_text().strip(), "HS256"))


@web.get("/")
def page() -> str:
    return Path(__file__).with_name("index.html").read_text("utf-8").replace(USUAL_GATEWAY_URL, web.config["GATEWAY_URL"])


@web.get("/sw.js")
def service_worker() -> Response:
    return Response(Path(__file__).with_name("sw.js").read_bytes(), mimetype="text/javascript")


@web.post("/account")
def sign_up() -> str:
    if not sql("SELECT id FROM users WHERE name = ?", user()):
        member = secrets.token_hex(16)
        client().actor(Account, member).open()
        sql("INSERT OR IGNORE INTO users VALUES (?, ?)", user(), member)
    return id_of(user())


@web.post("/id")
def find_id() -> str:
    return id_of(name_in("of"))


@web.post("/name")
def find_name() -> Response:
    return Response(sql("SELECT name FROM users WHERE id = ?", request.args["of"]), mimetype="text/plain")


@web.post("/token")
def token() -> str:
    return sign(id_of(user()), grants=True)


@web.post("/rooms")
def create() -> tuple[str, int]:
    """Create the session before any member has a grant, because its creator chooses its content type and may close it."""
    founder, room = id_of(user()), name_in("id")
    client().create(f"chat/{room}")
    if not client().actor(Room, room).create(founder):
        refuse(409, "this name is taken")
    return "", 204


@web.delete("/account")
def delete_account() -> tuple[str, int]:
    """Erase the member's messages, and then its other data. The name goes last, so an interrupted deletion can be repeated."""
    member = id_of(user())
    rooms = client().actor(Account, member).close()  # nobody can invite it from now on
    for room in rooms:
        client().actor(Room, room).drop(member)
    chats = {f"chat/{room}" for room in rooms}
    while chats & client().grants(member).keys():
        time.sleep(0.1)
    time.sleep(5)  # until every gateway refuses its messages
    for chat in chats:
        client().erase_all(chat, sent_by=member)
    client().forget(f"$trilogue/grants/{member}~")
    client().forget(f"~read/{member}")
    client().actor(Account, member).forget()
    sql("DELETE FROM users WHERE id = ?", member)
    return "", 204
