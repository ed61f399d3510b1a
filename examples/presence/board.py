"""Who works on what, live: people in browsers and agents in Python write the same rows, and see each other.

``make presence`` starts it, with a node beside it.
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
from durable_streams_client.state import Collection, Malformed, NotSeenError, StateSchema, StreamDB, read

HERE = Path(__file__).parent
TARGETS = os.environ.get("DURABLE_STREAMS_TARGET", "127.0.0.1:4438")
URLS = os.environ.get("DURABLE_STREAMS_URL", "http://127.0.0.1:4437").split(",")
PAUSE_S = float(os.environ.get("AGENT_PAUSE", "4"))
"""How long an agent stays with a task."""

TASKS = [
    {"id": "1", "title": "Write the release notes"},
    {"id": "2", "title": "Answer the support questions"},
    {"id": "3", "title": "Find out why the build is slow"},
    {"id": "4", "title": "Plan the next week"},
]
"""In your application, rows of your database."""


@dataclass(frozen=True)
class Member:
    """Somebody who is there."""

    id: str
    name: str
    task: str
    is_agent: bool = False


class Team(StateSchema):
    """What the stream has."""

    members = Collection("member", Member, key="id")


async def agents(db: StreamDB, *names: str) -> None:
    """Each goes to a task that nobody has, again and again.

    In turn, so that each sees where the last one went. With a clock each, two whose writes waited for the same election
    would look at the same moment from then on, and go everywhere together.
    """
    for name in itertools.cycle(names):
        taken = {each.task for each in db[Team.members].values()}
        free = [each["id"] for each in TASKS if each["id"] not in taken]
        if free:
            with contextlib.suppress(DurableStreamError, NotSeenError):  # It goes somewhere else soon.
                await db.write(Team.members.upsert(Member(name, name, free[0], is_agent=True)))
        await asyncio.sleep(PAUSE_S / len(names))


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with Client(TARGETS) as client:
        stream = client.stream("team", content_type="application/json")
        await stream.create()
        async with StreamDB(stream, Team) as db:
            app.state.db = db
            moving = asyncio.create_task(agents(db, "Ada", "Grace"))
            yield
            moving.cancel()
    await streams.aclose()


app = FastAPI(lifespan=lifespan)


@app.get("/api/tasks")
async def tasks() -> list[dict[str, str]]:
    """The other half of what the page shows."""
    return TASKS


@app.post("/api/members")
async def write(request: Request) -> None:
    """What a page wants to change; it has shown it already, and waits until it comes back by the stream."""
    events = await request.body()
    # Here is the place to ask whether this visitor may. What is no event would end the library of every other page.
    try:
        wrong = [each.why for each in read(events) if isinstance(each, Malformed)]
    except ValueError as error:
        wrong = [str(error)]
    if wrong:
        raise HTTPException(400, wrong[0])
    while True:
        with contextlib.suppress(OutcomeUnknownError):  # A node died. To say twice where somebody is changes nothing.
            await app.state.db.stream.append(events)
            return


def allow(_: Request, path: str) -> bool:
    """Here anybody may look."""
    return path == "team"


streams = ReadProxy(URLS, allow)
app.mount("/streams", streams)


@app.get("/")
async def page() -> FileResponse:
    """The board."""
    return FileResponse(HERE / "pages" / "index.html")


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
