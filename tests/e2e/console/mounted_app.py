"""A host application with an embedded node at ``/app/streams``. Its argument is the port to listen on."""

import contextlib
import signal
import socket
import sys
from collections.abc import AsyncIterator

import uvicorn
from starlette.applications import Starlette
from starlette.routing import Mount

from durable_streams_cluster.server.embedded import EmbeddedNode


def main() -> None:
    node = EmbeddedNode(None)

    @contextlib.asynccontextmanager
    async def lifespan(_app: Starlette) -> AsyncIterator[None]:
        async with node:
            sys.stdout.write("ready \n")
            sys.stdout.flush()
            yield

    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # uvicorn raises the signal again after it has shut down.
    app = Starlette(routes=[Mount("/app/streams", node.asgi)], lifespan=lifespan)
    with socket.create_server(("127.0.0.1", int(sys.argv[1]))) as listener:
        uvicorn.Server(uvicorn.Config(app, log_level="warning", timeout_graceful_shutdown=1)).run([listener])


if __name__ == "__main__":
    main()
