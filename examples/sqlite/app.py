"""A guest book in one SQLite file."""

import sqlite3
from contextlib import closing

from flask import Flask, redirect, render_template, request

DATABASE = "/data/notes.db"
DUMP = "/dumps/notes.db"

app = Flask(__name__)
app.config["MAX_CONTENT_LENGTH"] = 10_000


def query(statement, *values):
    with closing(sqlite3.connect(DATABASE, timeout=10)) as database, database:
        return database.execute(statement, values).fetchall()


# No other task has the file at the start, so this is the place for migrations.
query("PRAGMA journal_mode = WAL")
query("CREATE TABLE IF NOT EXISTS notes (id INTEGER PRIMARY KEY, text TEXT NOT NULL)")


@app.get("/")
def show():
    return render_template("notes.html", notes=query("SELECT text FROM notes ORDER BY id DESC LIMIT 100"))


@app.post("/")
def add():
    query("INSERT INTO notes (text) VALUES (?)", request.form["text"])
    return redirect("/", 303)


def copy(source, target):
    """Copies a database while it is in use. Fails if the source is missing."""
    with closing(sqlite3.connect(f"file:{source}?mode=rw", uri=True)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


@app.cli.command()
def dump():
    """Writes the dump for a backup."""
    copy(DATABASE, DUMP)


@app.cli.command()
def load():
    """Replaces all notes with those of the dump."""
    copy(DUMP, DATABASE)
