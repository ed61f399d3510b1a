"""Shared notes that browser users and a Python agent edit together.

``make notes`` starts this application together with a node.
"""

import asyncio
import contextlib
import logging
import os
import re
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from fastapi import FastAPI
from fastapi.responses import FileResponse
from fastapi.staticfiles import StaticFiles
from pycrdt import Awareness, Doc, Text

from durable_streams_client.yjs import YjsProvider

HERE = Path(__file__).parent
URLS = os.environ.get("DURABLE_STREAMS_URL", "http://127.0.0.1:4437").split(",")
AGENT_URL = os.environ.get("AGENT_URL", URLS[0])
"""The agent takes only one URL, so it needs a gateway to fail over."""
SERVICE = "examples"
NAME = "notes"
PAUSE_S = float(os.environ.get("AGENT_PAUSE", "0.2"))
"""The delay between two words of an answer."""

log = logging.getLogger(__name__)

AGENT_NAME = "Ada"
QUESTION = re.compile(rf"^@{AGENT_NAME}\b.*\?$(?=\n(?!{AGENT_NAME}:))", re.MULTILINE)
"""A question to the agent that is not directly followed by an answer."""
ANSWERED_QUESTION = re.compile(rf"^@{AGENT_NAME}\b.*\?$(?=\n{AGENT_NAME}:)", re.MULTILINE)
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


def byte_offset(notes: Text, index: int) -> int:
    """Convert an index in ``str(notes)`` to the UTF-8 offset that pycrdt expects."""
    return len(str(notes)[:index].encode())


def read_marks(notes: Text) -> dict[int, dict[str, Any]]:
    """Return the marks by their index in ``str(notes)``.

    The agent marks the ``@`` of each question that it answers. A mark is a formatting attribute, so it is invisible in
    the editor, moves with its character while others edit, and is deleted with it.
    """
    marks = {}
    index = 0
    for chunk, attributes in notes.diff():
        if attributes:
            marks[index] = attributes
        index += len(chunk)
    return marks


def mark_question(notes: Text, question: re.Match[str]) -> dict[str, str]:
    """Mark a question as answered, and return the mark."""
    mark = {"id": uuid.uuid4().hex, "question": question[0]}
    start = byte_offset(notes, question.start())
    notes.format(start, start + 1, mark)
    return mark


def find_new_question(notes: Text) -> re.Match[str] | None:
    """Return the first question that has no mark, or that was rewritten after it was marked."""
    marks = read_marks(notes)
    for question in QUESTION.finditer(str(notes)):
        if marks.get(question.start(), {}).get("question") != question[0]:
            return question
    return None


def find_answer_end(notes: Text, mark: dict[str, str], answer: str) -> int | None:
    """Return the index after a partial answer, or None if a user has changed it or deleted its question."""
    for start, attributes in read_marks(notes).items():
        if attributes == mark:
            section = str(notes)[start:].partition(f"\n@{AGENT_NAME}")[0]
            if answer in section:
                return start + section.index(answer) + len(answer)
    return None


def write(notes: Text, awareness: Awareness, index: int, text: str) -> None:
    """Insert text, and show the agent's cursor after it."""
    notes.insert(byte_offset(notes, index), text)
    end = byte_offset(notes, index + len(text))
    # pycrdt has no sticky index for the end of the text. Yjs denotes it by the text's name and a null item.
    cursor = notes.sticky_index(end).to_json() if end < len(notes) else {"tname": "notes", "item": None}
    awareness.set_local_state_field("cursor", {"anchor": cursor, "head": cursor})


async def answer_question(notes: Text, awareness: Awareness, question: re.Match[str]) -> None:
    """Mark a question, and write the answer below it while others edit."""
    mark = mark_question(notes, question)
    answer = f"\n{AGENT_NAME}:"
    write(notes, awareness, question.end(), answer)
    async for word in generate_answer(question[0], question.string):
        end = find_answer_end(notes, mark, answer)
        if end is None:
            return
        write(notes, awareness, end, word)
        answer += word


async def run_agent(notes: Text, awareness: Awareness) -> None:
    """Answer each question once, until cancelled."""
    marks = read_marks(notes)
    for answered in ANSWERED_QUESTION.finditer(str(notes)):  # A stored text can have answers without marks.
        if answered.start() not in marks:
            mark_question(notes, answered)
    changed = asyncio.Event()
    notes.observe(lambda _: changed.set())
    while True:
        changed.clear()
        if question := find_new_question(notes):
            try:
                await answer_question(notes, awareness, question)
            except Exception:  # A failed model call must not stop the agent.
                log.exception("failed to answer question", extra={"fields": {"question": question[0]}})
        await changed.wait()


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    doc: Doc[Any] = Doc()
    notes = doc.get("notes", type=Text)
    awareness = Awareness(doc)
    awareness.set_local_state({"user": {"name": AGENT_NAME, "color": "#666", "colorLight": "#6663"}})
    async with YjsProvider(doc, f"{AGENT_URL}/v1/yjs/{SERVICE}", NAME, awareness=awareness) as provider:
        await provider.wait_synced()
        if not str(notes):
            notes += INITIAL_TEXT
        agent_task = asyncio.create_task(run_agent(notes, awareness))
        yield
        agent_task.cancel()


app = FastAPI(lifespan=lifespan)


@app.get("/api/config")
async def get_config() -> dict[str, str | list[str]]:
    """Return the document's location. Authenticate and authorize the visitor here."""
    return {"url": [f"{url}/v1/stream/" for url in URLS], "service": SERVICE, "name": NAME}


@app.get("/")
async def index_page() -> FileResponse:
    """Serve the editor."""
    # Another example may use this address next.
    return FileResponse(HERE / "pages" / "index.html", headers={"cache-control": "no-cache"})


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
