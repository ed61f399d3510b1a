"""A workload of HTTP appends that every node must reject, whatever its state."""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from tests.simulation.access import CLIENT_TOKEN, READER_TOKEN
from tests.simulation.clients import PLAIN_PATHS, TEXT, Client
from tests.simulation.knobs import STATE_STREAM
from tests.simulation.node import BrokenConnection, NodeProcess
from tests.support.asgi import Exchange


class Attempt(NamedTuple):
    """An append, and the status with which it must be rejected."""

    name: str
    token: str | None
    path: str
    content_type: str
    status: int


INVALID_EVENT = Attempt("invalid event", CLIENT_TOKEN, STATE_STREAM, "application/json", 400)
UNAUTHORIZED_ATTEMPTS = (
    Attempt("missing token", None, PLAIN_PATHS[0], TEXT, 401),
    Attempt("unknown token", "guessed", PLAIN_PATHS[0], TEXT, 401),
    Attempt("missing scope", READER_TOKEN, PLAIN_PATHS[0], TEXT, 403),
)


class RejectedWorkload(Client):
    """A client without permission or with invalid data, and an operator who reloads the access policy."""

    async def run(self) -> None:
        attempts = (INVALID_EVENT, *(UNAUTHORIZED_ATTEMPTS if self.world.access_policy is not None else ()))
        while not self.world.clients_stopped:
            await asyncio.sleep(self.random.expovariate(2))
            await self.world.clients_enabled.wait()
            process = self.pick_process()
            if process is not None:
                with suppress(BrokenConnection):
                    await self._attempt(process, self.random.choice(attempts))
                    if self.world.access_policy is not None and self.random.random() < 0.1:
                        await process.request(lambda: self._reload_policy(process), 0.0, 0.0)  # noqa: B023

    async def _attempt(self, process: NodeProcess, attempt: Attempt) -> None:
        headers = [(b"content-type", attempt.content_type.encode())]
        if attempt.token is not None:
            headers.append((b"authorization", f"Bearer {attempt.token}".encode()))
        exchange = Exchange("POST", f"/v1/stream/{attempt.path}".encode(), headers, [b'{"intruder": true}'])

        async def serve() -> None:
            exchange.start(process.http)
            await exchange.finish()

        await process.request(serve, 0.0003, 0.0003)
        # The stream's own shard validates events. If it is unreachable, the outcome is unknown (409) or 503.
        is_forwarded = attempt is INVALID_EVENT and process.node.cluster is not self.world.cluster_of(attempt.path)
        is_unanswered = (is_forwarded and exchange.status in (409, 503)) or (
            process.stopping and exchange.status == 503
        )
        if exchange.status == attempt.status:
            self.world.coverage[f"rejected: {attempt.name}"] += 1
        elif not is_unanswered:
            self.world.violations.append(f"{process.node.name} answered {exchange.status} to {attempt}")

    async def _reload_policy(self, process: NodeProcess) -> None:
        """Load the same policy again. That ends the node's streaming calls, and every client authenticates again."""
        assert process.core.authenticator is not None
        assert self.world.access_policy is not None
        process.core.authenticator.set_policy(self.world.access_policy)
        self.world.coverage["access policy reloaded"] += 1
