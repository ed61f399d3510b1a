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
PLACE = {"baseUrl": f"{URL}/v1/yjs/examples", "docId": "notes"}
PAUSE_S = float(os.environ.get("AGENT_PAUSE", "0.2"))
"""The delay between two words of an answer."""

log = logging.getLogger(__name__)

NAME = "Ada"
ASKED = re.compile(rf"^@{NAME}\b.*\?$(?=\n(?!{NAME}:|[{NAME}]+$))", re.MULTILINE)
"""A question to the agent that is not followed by an answer, or by the remains of one that a user is deleting."""
FIRST = f"""\
Summer party
- [x] Ask who comes
- [ ] Book the boat
- [ ] Write the invitation

@{NAME}, what is left to do?

"""


async def answer(question: str, notes: str) -> AsyncIterator[str]:
    """Yield an answer word by word. Call a model here; this placeholder always lists the open tasks."""
    left = re.findall(r"^- \[ \] (.+)", notes, re.MULTILINE)
    for word in (f"{len(left)} left: {', '.join(left)}." if left else "Nothing is left.").split():
        await asyncio.sleep(PAUSE_S)
        yield f" {word}"


async def agent(notes: Text, awareness: Awareness) -> None:
    """Write an answer below each question, until cancelled."""
    changed = asyncio.Event()
    notes.observe(lambda _: changed.set())
    while True:
        changed.clear()
        if asked := ASKED.search(str(notes)):
            begin = f"\n{NAME}:"
            at = len(asked.string[: asked.end()].encode())  # pycrdt indexes text by UTF-8 bytes.
            notes.insert(at, begin)
            # A sticky index follows the end of the line while others edit. Browsers show the agent's cursor there.
            end = notes.sticky_index(at + len(begin))
            awareness.set_local_state_field("cursor", dict.fromkeys(("anchor", "head"), end.to_json()))
            try:
                async for word in answer(asked[0], asked.string):
                    notes.insert(end.get_index(), word)
            except Exception:  # A failed model call must not stop the agent.
                log.exception("failed to answer question", extra={"fields": {"question": asked[0]}})
        await changed.wait()


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    doc: Doc[Any] = Doc()
    notes, awareness = doc.get("notes", type=Text), Awareness(doc)
    awareness.set_local_state({"user": {"name": NAME, "color": "#666", "colorLight": "#6663"}})
    async with YjsProvider(doc, PLACE["baseUrl"], PLACE["docId"], awareness=awareness) as provider:
        await provider.synced()
        if not str(notes):
            notes += FIRST
        writing = asyncio.create_task(agent(notes, awareness))
        yield
        writing.cancel()


app = FastAPI(lifespan=lifespan)


@app.get("/api/config")
async def place() -> dict[str, str]:
    """Return the document's location. Authenticate and authorize the visitor here."""
    return PLACE


@app.get("/")
async def page() -> FileResponse:
    """Serve the editor."""
    return FileResponse(HERE / "pages" / "index.html")


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
