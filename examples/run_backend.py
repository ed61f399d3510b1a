"""Serve an example's Python backend: ``python examples/run_backend.py DIRECTORY MODULE:APP PORT``.

The live reads of an open page never end, so uvicorn cancels them at shutdown. It would log each one as an error.
"""

import asyncio
import logging
import sys

import uvicorn

GRACEFUL_SHUTDOWN_S = 2


def should_log(record: logging.LogRecord) -> bool:
    """Return False for uvicorn's reports of the requests that it cancels at shutdown."""
    error = record.exc_info[1] if record.exc_info else None
    text = str(error) if isinstance(error, asyncio.CancelledError) else record.getMessage()
    return "timeout graceful shutdown exceeded" not in text


if __name__ == "__main__":
    directory, app, port = sys.argv[1:]
    logging.getLogger("uvicorn.error").addFilter(should_log)
    uvicorn.run(
        app, app_dir=directory, port=int(port), log_level="warning", timeout_graceful_shutdown=GRACEFUL_SHUTDOWN_S
    )
