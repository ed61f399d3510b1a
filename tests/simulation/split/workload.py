"""The interface of a workload, and the HTTP client that all workloads share."""

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

from durable_streams_client import tokens
from tests.simulation.split.deployment import SIGNING_KEY, FullDeployment
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import WALL_START_MS

JSON = "application/json"
TEXT = "text/plain"
BINARY = "application/octet-stream"
STREAMS = "/v1/stream/"
SHORT_LIFETIME_S = 8
"""The duration of the TTLs and leases that would run out during the downtime if cluster time advanced."""


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def offset(self) -> str:
        return self.headers["stream-next-offset"]

    def json(self) -> Any:
        return json.loads(self.body)


class HttpClient:
    """A client that sends each request to a random node of the current deployment."""

    deployment: FullDeployment

    def __init__(self, random: Random) -> None:
        self._random = random
        self._tokens: dict[str, str] = {}

    async def send(
        self,
        request: str,
        headers: Mapping[str, object] | None = None,
        body: Any = b"",
        *,
        expect: tuple[int, ...] | None = (200, 201, 204),
        subject: str = "operator",
    ) -> Response:
        """Send a request such as ``GET chats/1``, and check its status unless ``expect`` is None.

        A target without a leading slash is a stream path. A body that is not ``bytes`` is encoded as JSON.
        """
        method, target = request.split(" ")
        defaults = {"host": "h", "authorization": f"Bearer {self._token_of(subject)}", "content-type": JSON}
        exchange = Exchange(
            method,
            (target if target.startswith("/") else STREAMS + target).encode(),
            [(name.encode(), str(value).encode()) for name, value in {**defaults, **(headers or {})}.items()],
            [body if isinstance(body, bytes) else json.dumps(body).encode()],
        )
        exchange.start(self._random.choice(self.deployment.shards).app)
        await exchange.finish()
        assert exchange.status is not None
        assert exchange.ended, f"the response to {request} is incomplete"
        assert expect is None or exchange.status in expect, f"{request}: {exchange.status} {exchange.body[:300]!r}"
        response_headers = {name.decode(): value.decode() for name, value in exchange.response_headers}
        return Response(exchange.status, response_headers, exchange.body)

    def _token_of(self, subject: str) -> str:
        if subject not in self._tokens:
            with patch.object(tokens, "datetime") as datetime:  # Issue the token before virtual time starts.
                datetime.now().timestamp.return_value = WALL_START_MS / 1000 - 1
                self._tokens[subject] = tokens.mint(SIGNING_KEY, all="*", allow=["revoke"], subject=subject)
        return self._tokens[subject]


class Workload:
    """The user of one feature, with a model of what it has stored. The methods are in the order of their calls."""

    weight = 0
    """The relative frequency of ``step``."""

    def __init__(self, client: HttpClient, random: Random, coverage: Counter[str]) -> None:
        self.client = client
        self.send = client.send
        self.random = random
        self.coverage = coverage

    async def set_up(self) -> None:
        """Create the initial state."""

    async def step(self) -> None:
        """Perform one random operation."""

    async def before_seal(self) -> None:
        """Start the work that the split must interrupt."""

    async def after_seal(self) -> None:
        """Collect the outcomes of that work."""

    async def verify(self) -> None:
        """Compare the deployment with the model, without writing."""

    def probes(self) -> Iterable[str]:
        """Return the requests whose responses a split must not change."""
        return ()

    async def resume(self) -> None:
        """Continue the interrupted work, as soon as the new deployment is writable."""

    async def tear_down(self) -> None:
        """Delete what a listing of the streams does not show."""
