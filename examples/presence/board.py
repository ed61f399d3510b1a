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
from typing import Annotated, Any

import psycopg
from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import FileResponse
from fastapi.staticfiles import StaticFiles

from durable_streams_client import Client
from durable_streams_client.ai import ReadProxy
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.state import Collection, StateSchema, StreamDB, TxidNotObservedError

HERE = Path(__file__).parent
TARGETS = os.environ.get("DURABLE_STREAMS_TARGET", "127.0.0.1:4438")
URLS = os.environ.get("DURABLE_STREAMS_URL", "http://127.0.0.1:4437").split(",")
DSN = os.environ.get("DURABLE_STREAMS_POSTGRES_DSN", "")
PAUSE_S = float(os.environ.get("AGENT_PAUSE", "4"))
"""The time that an agent spends on one task."""
PRESENCE_TIMEOUT_S = 10
"""The time without a heartbeat after which a person leaves the board. A page sends one every 3 seconds."""
ACTIVITIES = ("reading the history", "searching the docs", "writing a draft", "checking the result")
ORGS_BY_TOKEN = {"demo-acme": "acme", "demo-globex": "globex"}
"""The tenant of each bearer token. A real application would issue secret tokens when its users log in."""
CONSTRAINT_MESSAGES = {
    "tasks_title_check": "A title must have 1 to 80 characters.",
    "tasks_org_id_title_key": "A task with this title already exists.",
}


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


async def try_write(team: StreamDB, event: dict[str, Any]) -> None:
    """Write an event, and ignore an outage of the cluster. Every caller writes again soon."""
    with contextlib.suppress(DurableStreamError, TxidNotObservedError):
        await team.write(event)


class Presence:
    """The people on one tenant's board. Heartbeats stay in memory, and only changes are written to the stream."""

    def __init__(self, team: StreamDB) -> None:
        self._team = team
        self._last_seen_s: dict[str, float] = {}

    async def renew(self, member: Member) -> None:
        """Record a heartbeat, and write the person's row if it is missing or has changed."""
        self._last_seen_s[member.id] = asyncio.get_running_loop().time()
        if self._team[Team.members].get(member.id) != member:
            await try_write(self._team, Team.members.upsert(member))

    async def remove(self, member_id: str) -> None:
        """Delete a person's row."""
        if member_id in self._team[Team.members]:
            await try_write(self._team, Team.members.delete(member_id))

    async def run_expiry(self) -> None:
        """Repeatedly remove the people whose heartbeats have stopped."""
        while True:
            now_s = asyncio.get_running_loop().time()
            for member in self._team[Team.members].where(lambda member: not member.is_agent):
                self._last_seen_s.setdefault(member.id, now_s)  # After a restart, each page gets a full timeout.
            for member_id in list(self._last_seen_s):
                if now_s - self._last_seen_s[member_id] > PRESENCE_TIMEOUT_S:
                    del self._last_seen_s[member_id]
                    await self.remove(member_id)
            await asyncio.sleep(1)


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
        await try_write(team, Team.members.upsert(agent))
        await asyncio.sleep(PAUSE_S / len(names))


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with Client(TARGETS) as client, contextlib.AsyncExitStack() as stack:
        app.state.presence = {}
        for org in ORGS_BY_TOKEN.values():
            team_stream = client.stream(f"presence/org/{org}/team", content_type="application/json")
            tasks_stream = client.stream(f"presence/org/{org}/tasks", content_type="application/json")
            await team_stream.create()
            await team_stream.replace_metadata({"compact-state": True})  # The cluster discards superseded events.
            await tasks_stream.create()  # The agents need it before the connector writes the tenant's first row.
            team = await stack.enter_async_context(StreamDB(team_stream, Team))
            tables = await stack.enter_async_context(StreamDB(tasks_stream, Tables))
            app.state.presence[org] = Presence(team)
            stack.callback(asyncio.create_task(app.state.presence[org].run_expiry()).cancel)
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
        message = CONSTRAINT_MESSAGES.get(error.diag.constraint_name or "", error.diag.message_primary)
        raise HTTPException(409, message) from None
    if row is None:  # Nothing changed, so no event will carry the transaction ID.
        raise HTTPException(404, "The task no longer exists.")
    return {"txid": row[0]}


@app.post("/api/tasks/{task_id}")
def add_task(org: Org, task_id: str, title: Annotated[str, Body(embed=True)]) -> dict[str, str]:
    return commit("INSERT INTO tasks (id, org_id, title) VALUES (%s, %s, %s)", task_id, org, title.strip())


@app.patch("/api/tasks/{task_id}")
def mark_task(org: Org, task_id: str, done: Annotated[bool, Body(embed=True)]) -> dict[str, str]:
    return commit("UPDATE tasks SET done = %s WHERE id = %s AND org_id = %s", done, task_id, org)


@app.delete("/api/tasks/{task_id}")
def remove_task(org: Org, task_id: str) -> dict[str, str]:
    return commit("DELETE FROM tasks WHERE id = %s AND org_id = %s", task_id, org)


@app.put("/api/members/{member_id}")
async def renew_member(org: Org, member_id: str, name: Annotated[str, Body()], task: Annotated[str, Body()]) -> None:
    await app.state.presence[org].renew(Member(member_id, name, task))


@app.delete("/api/members/{member_id}")
async def remove_member(org: Org, member_id: str) -> None:
    await app.state.presence[org].remove(member_id)


def allow(request: Request, path: str) -> bool:
    """Allow a token to read only the two streams of its tenant."""
    org = find_org(request)
    return org is not None and path in {f"presence/org/{org}/tasks", f"presence/org/{org}/team"}


read_proxy = ReadProxy(URLS, allow)
app.mount("/streams", read_proxy)


@app.get("/")
async def index_page() -> FileResponse:
    """Serve the board."""
    # Another example may use this address next.
    return FileResponse(HERE / "pages" / "index.html", headers={"cache-control": "no-cache"})


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
