"""A live task board: the tasks are rows in Postgres, and the people and agents who work on them are rows in a stream.

Each organization is a tenant with its own two streams.
``make presence`` starts this application together with Postgres, a node and the connector.
"""

import asyncio
import contextlib
import itertools
import os
import random
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import psycopg
from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import FileResponse
from fastapi.staticfiles import StaticFiles

from durable_streams_client import Client
from durable_streams_client.ai import ReadProxy
from durable_streams_client.errors import DurableStreamError, OutcomeUnknownError
from durable_streams_client.state import (
    Collection,
    Malformed,
    StateSchema,
    StreamDB,
    TxidNotObservedError,
    parse_events,
)

HERE = Path(__file__).parent
TARGETS = os.environ.get("DURABLE_STREAMS_TARGET", "127.0.0.1:4438")
URLS = os.environ.get("DURABLE_STREAMS_URL", "http://127.0.0.1:4437").split(",")
DSN = os.environ.get("DURABLE_STREAMS_POSTGRES_DSN", "")
PAUSE_S = float(os.environ.get("AGENT_PAUSE", "4"))
"""The time that an agent spends on one task."""
ACTIVITIES = ("reading the history", "searching the docs", "writing a draft", "checking the result")
ORGS_BY_TOKEN = {"demo-acme": "acme", "demo-globex": "globex"}
"""The tenant of each bearer token. A real application would issue secret tokens when its users log in."""


@dataclass(frozen=True)
class Task:
    """The columns of the ``tasks`` table that the agents need."""

    id: str
    done: bool


class Tables(StateSchema):
    """The schema of the stream that the connector writes."""

    tasks = Collection("tasks", Task, key="id")


@dataclass(frozen=True)
class Member:
    """A user or agent who is online."""

    id: str
    name: str
    task: str
    is_agent: bool = False
    activity: str = ""


class Team(StateSchema):
    """The schema of the stream that the users and agents write."""

    members = Collection("member", Member, key="id")


async def run_agents(team: StreamDB, tasks: Mapping[str, Task], *names: str) -> None:
    """Repeatedly move each agent to an open, unassigned task, and report what it does.

    The agents move one at a time, so that each sees the previous move. With independent timers, two agents whose writes
    waited for the same election would become synchronized, and would always choose the same task.
    """
    for name in itertools.cycle(names):
        members = team[Team.members]
        assigned = {member.task for member in members.values()}
        open_tasks = [task.id for task in tasks.values() if not task.done]
        free = [task for task in open_tasks if task not in assigned]
        if not free and name in members and members[name].task in open_tasks:
            free = [members[name].task]
        agent = Member(name, name, next(iter(free), ""), is_agent=True, activity=random.choice(ACTIVITIES))  # noqa: S311
        with contextlib.suppress(DurableStreamError, TxidNotObservedError):  # The agent moves again soon.
            await team.write(Team.members.upsert(agent))
        await asyncio.sleep(PAUSE_S / len(names))


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with Client(TARGETS) as client, contextlib.AsyncExitStack() as stack:
        app.state.team_streams = {}
        for org in ORGS_BY_TOKEN.values():
            team_stream = client.stream(f"presence/org/{org}/team", content_type="application/json")
            tasks_stream = client.stream(f"presence/org/{org}/tasks", content_type="application/json")
            await team_stream.create()
            await tasks_stream.create()  # The agents need it before the connector writes the tenant's first row.
            team = await stack.enter_async_context(StreamDB(team_stream, Team))
            tables = await stack.enter_async_context(StreamDB(tasks_stream, Tables))
            app.state.team_streams[org] = team_stream
            stack.callback(asyncio.create_task(run_agents(team, tables[Tables.tasks], "Ada", "Grace")).cancel)
        yield
    await read_proxy.aclose()


app = FastAPI(lifespan=lifespan)


def find_org(request: Request) -> str | None:
    """Return the tenant of the request's bearer token, or None if the token is unknown."""
    return ORGS_BY_TOKEN.get(request.headers.get("authorization", "").removeprefix("Bearer "))


def require_org(request: Request) -> str:
    """Return the tenant of the request, or reject the request."""
    if org := find_org(request):
        return org
    raise HTTPException(401, "the token is missing or unknown")


Org = Annotated[str, Depends(require_org)]


def commit(statement: str, *parameters: object) -> dict[str, str]:
    """Change one task, and return the transaction ID that the page will see in the stream."""
    try:
        # A real application would use a connection pool.
        with psycopg.connect(DSN) as connection:  # Commits when the block ends.
            row = connection.execute(statement + " RETURNING pg_current_xact_id()::xid::text", parameters).fetchone()
    except psycopg.IntegrityError as error:
        raise HTTPException(409, error.diag.message_primary) from None
    if row is None:  # Nothing changed, so no event will carry the transaction ID.
        raise HTTPException(404, "the task no longer exists")
    return {"txid": row[0]}


@app.post("/api/tasks/{task_id}")
def add_task(org: Org, task_id: str, title: Annotated[str, Body(embed=True)]) -> dict[str, str]:
    return commit("INSERT INTO tasks (id, org_id, title) VALUES (%s, %s, %s)", task_id, org, title)


@app.patch("/api/tasks/{task_id}")
def mark_task(org: Org, task_id: str, done: Annotated[bool, Body(embed=True)]) -> dict[str, str]:
    return commit("UPDATE tasks SET done = %s WHERE id = %s AND org_id = %s", done, task_id, org)


@app.delete("/api/tasks/{task_id}")
def remove_task(org: Org, task_id: str) -> dict[str, str]:
    return commit("DELETE FROM tasks WHERE id = %s AND org_id = %s", task_id, org)


@app.post("/api/members")
async def write_members(org: Org, request: Request) -> None:
    """Append a page's events. The page has applied them optimistically, and waits to read them back."""
    events = await request.body()
    # Validate the events, because every reader would have to skip a malformed one.
    try:
        errors = [event.reason for event in parse_events(events) if isinstance(event, Malformed)]
    except ValueError as error:
        errors = [str(error)]
    if errors:
        raise HTTPException(400, errors[0])
    while True:
        with contextlib.suppress(OutcomeUnknownError):  # A node failed. Retrying is safe: the events are idempotent.
            await app.state.team_streams[org].append(events)
            return


def allow(request: Request, path: str) -> bool:
    """Allow a token to read only the two streams of its tenant."""
    org = find_org(request)
    return org is not None and path in {f"presence/org/{org}/tasks", f"presence/org/{org}/team"}


read_proxy = ReadProxy(URLS, allow)
app.mount("/streams", read_proxy)


@app.get("/")
async def index_page() -> FileResponse:
    """Serve the board."""
    return FileResponse(HERE / "pages" / "index.html")


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
