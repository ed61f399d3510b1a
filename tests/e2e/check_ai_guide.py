"""Checks of the backends in ``docs/guides/ai.md``. The page runs this program in its own virtual environment.

Usage: ``python -m tests.e2e.check_ai_guide DATABASE_MODULE AGENT_MODULE``
"""

import contextlib
import importlib
import sqlite3
import sys
import uuid

from fastapi import FastAPI
from fastapi.testclient import TestClient
from pydantic_ai.models.test import TestModel

QUESTION = {"messages": [{"id": "m", "role": "user", "parts": [{"type": "text", "content": "Hello"}]}]}
TABLES = """
CREATE TABLE logins (id, username);
CREATE TABLE orders (item, username);
INSERT INTO logins VALUES ('secret', 'ann');
INSERT INTO orders VALUES ('teapot', 'ann'), ('kettle', 'bob');
"""


def check_database_sessions(app: FastAPI) -> None:
    with contextlib.closing(sqlite3.connect("shop.db")) as database:
        database.executescript(TABLES)
    with TestClient(app) as browser:
        app.state.agent.model = TestModel()  # This model calls every tool.
        assert browser.get("/api/chat/orders").status_code == 401
        browser.cookies["login"] = "secret"
        browser.post("/api/chat/orders", json=QUESTION).raise_for_status()
    # The shutdown has waited for the response.
    with TestClient(app, cookies={"login": "secret"}) as browser:
        history = browser.get("/api/chat/orders").text
    assert "teapot" in history
    assert "kettle" not in history


def check_restart(app: FastAPI) -> None:
    """Check that every chat route answers in two consecutive lifespans."""
    for api in ("/api/chat", "/api/agent"):
        urls = [f"{api}/{uuid.uuid4()}" for _ in range(2)]
        for url in urls:
            with TestClient(app) as browser:
                browser.post(url, json=QUESTION).raise_for_status()
        with TestClient(app) as browser:
            for url in urls:
                assert "t0 t1 t2" in browser.get(url).text
    assert app.openapi()["paths"] == {}


if __name__ == "__main__":
    check_database_sessions(importlib.import_module(sys.argv[1]).app)
    check_restart(importlib.import_module(sys.argv[2]).app)
