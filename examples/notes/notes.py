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
QUESTION = re.compile(rf"^(?P<text>@{AGENT_NAME}\b.*\?)[^\S\n]*$(?!\n{AGENT_NAME}:)", re.MULTILINE)
"""A line with a question to the agent that is not directly followed by an answer."""
UNFINISHED = " [unfinished]"
"""The end of an answer until its last word is written, so that an answer stays labeled if anything cuts it off."""
INITIAL_QUESTION = f"@{AGENT_NAME}, what is left to do?"
INITIAL_TEXT = f"""\
Summer party
- [x] Ask who comes
- [ ] Book the boat
- [ ] Write the invitation

{INITIAL_QUESTION}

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

    A mark is a set of formatting attributes on the ``@`` of a question, so it is invisible in the editor, moves with
    its character while others edit, and is deleted with it. The page sets ``submitted`` to the question's text when the
    user presses Enter. The agent sets ``question`` to the text that it answers, and ``id`` to identify that answer.
    It sets ``answer`` to the complete answer. If the user asks again without that text, the page removes ``question``.
    """
    marks = {}
    index = 0
    for chunk, attributes in notes.diff():
        if attributes:
            marks[index] = attributes
        index += len(chunk)
    return marks


def set_mark(notes: Text, index: int, attributes: dict[str, str]) -> None:
    """Add attributes to the mark of the question that starts at an index."""
    start = byte_offset(notes, index)
    notes.format(start, start + 1, attributes)


def find_new_question(notes: Text) -> re.Match[str] | None:
    """Return the first question that was submitted with its current text, and has not been answered."""
    marks = read_marks(notes)
    for question in QUESTION.finditer(str(notes)):
        mark = marks.get(question.start(), {})
        if mark.get("submitted") == question["text"] and mark.get("question") != question["text"]:
            return question
    return None


def find_answer_end(notes: Text, answer_id: str, answer: str) -> int | None:
    """Return the index after a partial answer, or None if a user has changed it or deleted its question."""
    for start, mark in read_marks(notes).items():
        if mark.get("id") == answer_id:
            section = str(notes)[start:].partition(f"\n@{AGENT_NAME}")[0]
            if answer + UNFINISHED in section:
                return start + section.index(answer + UNFINISHED) + len(answer)
    return None


def move_cursor(notes: Text, awareness: Awareness, index: int) -> None:
    """Show the agent's cursor at an index."""
    offset = byte_offset(notes, index)
    # pycrdt has no sticky index for the end of the text. Yjs denotes it by the text's name and a null item.
    cursor = notes.sticky_index(offset).to_json() if offset < len(notes) else {"tname": "notes", "item": None}
    awareness.set_local_state_field("cursor", {"anchor": cursor, "head": cursor})


async def answer_question(notes: Text, awareness: Awareness, question: re.Match[str]) -> None:
    """Mark a question, and write the answer below it while others edit."""
    answer_id = uuid.uuid4().hex
    answer = f"\n{AGENT_NAME}:"
    notes.insert(byte_offset(notes, question.end()), answer + UNFINISHED)
    set_mark(notes, question.start(), {"id": answer_id, "question": question["text"], "answer": ""})
    move_cursor(notes, awareness, question.end() + len(answer))
    async for word in generate_answer(question["text"], question.string):
        end = find_answer_end(notes, answer_id, answer)
        if end is None:
            return
        notes.insert(byte_offset(notes, end), word)
        move_cursor(notes, awareness, end + len(word))
        answer += word
    if end := find_answer_end(notes, answer_id, answer):
        del notes[byte_offset(notes, end) : byte_offset(notes, end + len(UNFINISHED))]
        move_cursor(notes, awareness, end)
        start = next(start for start, mark in read_marks(notes).items() if mark.get("id") == answer_id)
        # The user may have pressed Enter again meanwhile, which removes ``question``.
        set_mark(notes, start, {"question": question["text"], "answer": answer})


async def run_agent(notes: Text, awareness: Awareness) -> None:
    """Answer each question once, until cancelled."""
    changed = asyncio.Event()
    notes.observe(lambda _: changed.set())
    while True:
        changed.clear()
        if question := find_new_question(notes):
            try:
                await answer_question(notes, awareness, question)
            except Exception:  # A failed model call must not stop the agent.
                log.exception("failed to answer question", extra={"fields": {"question": question["text"]}})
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
            set_mark(notes, INITIAL_TEXT.index(INITIAL_QUESTION), {"submitted": INITIAL_QUESTION})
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
