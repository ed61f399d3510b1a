"""A replacement for the tutorial's model that falls silent in the middle of its answer. It is copied into the project.

The prompt is the path of a directory. A call reports its progress there, and takes commands from there.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from langchain_core.language_models import FakeListChatModel


class GatedModel(FakeListChatModel):  # type: ignore[misc]
    """A model that waits after its first word until the file ``finish`` or ``fail`` exists."""

    async def _astream(self, messages: list[Any], *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        folder = Path(messages[0].content)
        async for chunk in super()._astream(messages, *args, **kwargs):
            if chunk.text == " ":
                await wait_at_gate(folder)
            yield chunk


async def wait_at_gate(folder: Path) -> None:
    if (folder / "finish").exists():
        return
    report(folder / "pids", os.getpid())
    try:
        while not (folder / "finish").exists():
            if (folder / "fail").exists():
                (folder / "fail").unlink()
                raise ConnectionError("the model is unavailable")
            await asyncio.sleep(0.05)
    except asyncio.CancelledError:
        report(folder / "cancellations", time.monotonic())
        raise


def report(file: Path, value: float) -> None:
    with file.open("a") as lines:
        lines.write(f"{value}\n")
