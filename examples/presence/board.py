"""A live task board: browser users and Python agents write rows to one stream and see each other.

``make presence`` starts this application together with a node.
"""

import asyncio
import contextlib
import itertools
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

from fastapi import FastAPI, HTTPException, Request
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
PAUSE_S = float(os.environ.get("AGENT_PAUSE", "4"))
"""The time that an agent spends on one task."""

TASKS = [
    {"id": "1", "title": "Write the release notes"},
    {"id": "2", "title": "Answer the support questions"},
    {"id": "3", "title": "Find out why the build is slow"},
    {"id": "4", "title": "Plan the next week"},
]
"""Sample data. A real application would load it from its database."""


@dataclass(frozen=True)
class Member:
    """A user or agent who is online."""

    id: str
    name: str
    task: str
    is_agent: bool = False


class Team(StateSchema):
    """The schema of the stream."""

    members = Collection("member", Member, key="id")


async def run_agents(db: StreamDB, *names: str) -> None:
    """Repeatedly move each agent to an unassigned task.

    The agents move one at a time, so that each sees the previous move. With independent timers, two agents whose writes
    waited for the same election would become synchronized, and would always choose the same task.
    """
    for name in itertools.cycle(names):
        assigned = {member.task for member in db[Team.members].values()}
        free = [task["id"] for task in TASKS if task["id"] not in assigned]
        if free:
            with contextlib.suppress(DurableStreamError, TxidNotObservedError):  # The agent moves again soon.
                await db.write(Team.members.upsert(Member(name, name, free[0], is_agent=True)))
        await asyncio.sleep(PAUSE_S / len(names))


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with Client(TARGETS) as client:
        stream = client.stream("team", content_type="application/json")
        await stream.create()
        async with StreamDB(stream, Team) as db:
            app.state.db = db
            agents_task = asyncio.create_task(run_agents(db, "Ada", "Grace"))
            yield
            agents_task.cancel()
    await read_proxy.aclose()


app = FastAPI(lifespan=lifespan)


@app.get("/api/tasks")
async def list_tasks() -> list[dict[str, str]]:
    """Return the tasks, which the page joins with the members."""
    return TASKS


@app.post("/api/members")
async def write_members(request: Request) -> None:
    """Append a page's events. The page has applied them optimistically, and waits to read them back."""
    events = await request.body()
    # Authorize the visitor here. Validate the events, because a malformed one would stop the JavaScript library in
    # every other browser.
    try:
        errors = [event.reason for event in parse_events(events) if isinstance(event, Malformed)]
    except ValueError as error:
        errors = [str(error)]
    if errors:
        raise HTTPException(400, errors[0])
    while True:
        with contextlib.suppress(OutcomeUnknownError):  # A node failed. Retrying is safe: the events are idempotent.
            await app.state.db.stream.append(events)
            return


def allow(_: Request, path: str) -> bool:
    """Allow anyone to read the team's stream."""
    return path == "team"


read_proxy = ReadProxy(URLS, allow)
app.mount("/streams", read_proxy)


@app.get("/")
async def index_page() -> FileResponse:
    """Serve the board."""
    return FileResponse(HERE / "pages" / "index.html")


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
