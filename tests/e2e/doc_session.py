"""The interpreter that runs the Python blocks of a page in one namespace, with ``await`` allowed at the top level.

``doc_runner.sh`` writes the path of each block to standard input, and waits for the file ``PATH.done``. An exception
ends the process. This program runs in the page's virtual environment.
"""

import ast
import asyncio
import inspect
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import uvicorn

_servers: list[asyncio.Task[None]] = []


async def serve_app(app: Any) -> None:
    """Serve an ASGI application on port 8000 until the page ends. Hidden commands can call this function."""
    server = uvicorn.Server(uvicorn.Config(app, log_level="warning"))
    _servers.append(asyncio.create_task(server.serve()))
    while not server.started:  # noqa: ASYNC110 (uvicorn has no event for this)
        await asyncio.sleep(0.05)


async def main() -> None:
    page = ModuleType("page")
    vars(page)["serve_app"] = serve_app
    sys.modules["page"] = page
    sys.path[0] = ""
    print("ready for blocks")
    while line := await asyncio.to_thread(sys.stdin.readline):
        path = line.strip()
        source = await asyncio.to_thread(Path(path).read_text)
        result = eval(compile(source, path, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), vars(page))
        if inspect.iscoroutine(result):
            await result
        await asyncio.to_thread(Path(f"{path}.done").touch)


if __name__ == "__main__":
    asyncio.run(main())
