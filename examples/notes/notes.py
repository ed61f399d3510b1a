"""Shared notes that browser users and a Python agent edit together.

``make notes`` starts this application together with a node.
"""

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from fastapi import FastAPI
from fastapi.responses import FileResponse
from fastapi.staticfiles import StaticFiles
from pycrdt import Awareness, Doc, Text

from durable_streams_client.yjs import YjsProvider

HERE = Path(__file__).parent
URL = os.environ.get("DURABLE_STREAMS_URL", "http://127.0.0.1:4437")
SERVICE = "examples"
NAME = "notes"
PAUSE_S = float(os.environ.get("AGENT_PAUSE", "0.2"))
"""The delay between two words of an answer."""

log = logging.getLogger(__name__)

AGENT_NAME = "Ada"
UNANSWERED_QUESTION = re.compile(rf"^@{AGENT_NAME}\b.*\?$(?=\n(?!{AGENT_NAME}:|[{AGENT_NAME}]+$))", re.MULTILINE)
"""A question to the agent that is not followed by an answer, or by the remains of one that a user is deleting."""
INITIAL_TEXT = f"""\
Summer party
- [x] Ask who comes
- [ ] Book the boat
- [ ] Write the invitation

@{AGENT_NAME}, what is left to do?

"""


async def generate_answer(question: str, notes: str) -> AsyncIterator[str]:
    """Yield an answer word by word. Call a model here; this placeholder always lists the open tasks."""
    open_tasks = re.findall(r"^- \[ \] (.+)", notes, re.MULTILINE)
    for word in (f"{len(open_tasks)} left: {', '.join(open_tasks)}." if open_tasks else "Nothing is left.").split():
        await asyncio.sleep(PAUSE_S)
        yield f" {word}"


async def run_agent(notes: Text, awareness: Awareness) -> None:
    """Write an answer below each question, until cancelled."""
    changed = asyncio.Event()
    notes.observe(lambda _: changed.set())
    while True:
        changed.clear()
        if question := UNANSWERED_QUESTION.search(str(notes)):
            prefix = f"\n{AGENT_NAME}:"
            position = len(question.string[: question.end()].encode())  # pycrdt indexes text by UTF-8 bytes.
            notes.insert(position, prefix)
            # A sticky index follows the end of the line while others edit. Browsers show the agent's cursor there.
            cursor = notes.sticky_index(position + len(prefix))
            awareness.set_local_state_field("cursor", dict.fromkeys(("anchor", "head"), cursor.to_json()))
            try:
                async for word in generate_answer(question[0], question.string):
                    notes.insert(cursor.get_index(), word)
            except Exception:  # A failed model call must not stop the agent.
                log.exception("failed to answer question", extra={"fields": {"question": question[0]}})
        await changed.wait()


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    doc: Doc[Any] = Doc()
    notes = doc.get("notes", type=Text)
    awareness = Awareness(doc)
    awareness.set_local_state({"user": {"name": AGENT_NAME, "color": "#666", "colorLight": "#6663"}})
    async with YjsProvider(doc, f"{URL}/v1/yjs/{SERVICE}", NAME, awareness=awareness) as provider:
        await provider.wait_synced()
        if not str(notes):
            notes += INITIAL_TEXT
        agent_task = asyncio.create_task(run_agent(notes, awareness))
        yield
        agent_task.cancel()


app = FastAPI(lifespan=lifespan)


@app.get("/api/config")
async def get_config() -> dict[str, str]:
    """Return the document's location. Authenticate and authorize the visitor here."""
    return {"url": f"{URL}/v1/stream/", "service": SERVICE, "name": NAME}


@app.get("/")
async def index_page() -> FileResponse:
    """Serve the editor."""
    return FileResponse(HERE / "pages" / "index.html")


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
