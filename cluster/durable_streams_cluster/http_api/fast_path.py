"""A short way for the requests that are most of all: small ones that came whole, answered by one write.

ASGI gives each request a task and carries it through five coroutines. For a small append that is a third of the
processor time of its way through HTTP, and nothing on the way waits but for the outcome. A server of ours offers an
application that has ``begin`` such requests first.

The short way of small appends and of reads that are not live (``direct``), and what both ways have in common.
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Protocol, TypeGuard

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.future import Told, outcome
from durable_streams_cluster.api.interface import Page, ReadRejected, Streams
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api import pages, requests, responses
from durable_streams_cluster.http_api.auth import Visitors
from durable_streams_cluster.http_api.event_offsets import is_due, mark
from durable_streams_cluster.http_api.pages import AT_ONCE_BYTES, Forms
from durable_streams_cluster.http_api.requests import Live, ReadRequest
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Outcome
from durable_streams_cluster.telemetry.metrics import Metrics


class Direct(Protocol):
    """A request that is here to its end, and the place of its answer."""

    @property
    def scope(self) -> Mapping[str, Any]:
        """As of ASGI."""
        ...

    @property
    def body(self) -> bytes | bytearray:
        """The whole body."""
        ...

    def answer(self, status: int, headers: Sequence[tuple[bytes, bytes]], body: bytes) -> None:
        """Send the whole response, framed by its headers; nothing happens when the client left."""
        ...

    def acknowledge(self, offset: Offset) -> None:
        """``answer`` with ``status.acknowledged``, from bytes that are ready: most answers are this one."""
        ...

    def fail(self, error: Exception) -> None:
        """Log what went wrong, and answer 500 with the id by which the log names the request."""
        ...


class Beginner(Protocol):
    """An application that takes some requests the short way."""

    def begin(self, request: Direct) -> bool:
        """Take a request, and answer it now or later; False: nothing was done, it goes the way of all others."""
        ...


DECODED_HERE = 256 * 1024
"""Bytes of a body that are decoded on the loop; a larger one is in a thread."""


class ShortWay:
    """Of one gateway."""

    def __init__(
        self,
        streams: Streams,
        budget: ResponseBudget,
        limits: Limits,
        clock: Clock,
        metrics: Metrics,
        paths: Mapping[bytes, str],
        visitors: Visitors,
    ) -> None:
        """``paths`` are those that were asked for before, as they stand in a request and as what they mean."""
        self._streams = streams
        self._budget = budget
        self._limits = limits
        self._clock = clock
        self._metrics = metrics
        self._paths = paths
        self._visitors = visitors
        self._at_once = min(DECODED_HERE, limits.max_append_bytes)
        self._forms = Forms()
        self._waiting: set[asyncio.Task[None]] = set()
        """Reads that wait."""

    def begin(self, request: Direct) -> bool:
        """Handle the request if it qualifies; see :class:`FastPathHandler`."""
        scope = request.scope
        path = self._paths.get(scope["raw_path"])
        if path is None:
            return False
        method = scope["method"]
        if method == "POST":
            return self._begin_append(request, scope, path)
        return method == "GET" and self._begin_read(request, scope, path)

    # ------------------------------------------------------------------------------------------------------- appends

    def _begin_append(self, request: Direct, scope: Mapping[str, Any], path: str) -> bool:
        body = bytes(request.body)
        if len(body) > self._at_once:
            return False
        try:
            headers = h.index(scope["headers"])
            principal = self._visitors.known(scope, headers)
            if principal is None:
                return False  # Not cached, and authentication may have to wait.
            principal.check("append", path)
            command = requests.decode_append(path, headers, body, self._limits)
            self._visitors.spend(principal, requests=1, appended=len(body))
        except (BadRequest, ClusterError):
            return False  # The ASGI path reports the error.
        told = partial(self._answer_append, request, command, len(body))
        try:
            answer = self._streams.append(command)
        except Exception as error:
            told(error)
        else:
            answer.then(told)
        return True

    def _answer_append(self, request: Direct, command: Append, size: int, told: Told) -> None:
        if type(told) is Appended and not told.closed and told.producer_seq is None and command.if_match is None:
            self._count(told, command, size)
            self._metrics.request("POST", 204)
            request.acknowledge(told.next_offset)
            return
        try:
            response = self.appended(outcome(told), command, size)
        except ClusterError as error:
            response = responses.refused_append(error, command)
        except BadRequest as error:  # Streams that are elsewhere have rules of their own.
            response = responses.bad_request(error)
        except Exception as error:
            request.fail(error)
            return
        self._answer(request, "POST", response)

    def appended(self, outcome: Outcome, command: Append, size: int) -> Response:
        """The answer to an append of ``size`` bytes, which is counted."""
        if isinstance(outcome, Appended):
            self._count(outcome, command, size)
        return responses.of(outcome, append=command)

    def _count(self, outcome: Appended, command: Append, size: int) -> None:
        if command.body and not outcome.duplicate:
            self._metrics.appends += 1
            self._metrics.append_bytes += size

    # --------------------------------------------------------------------------------------------------------- reads

    def _begin_read(self, request: Direct, scope: Mapping[str, Any], path: str) -> bool:
        try:
            headers = h.index(scope["headers"])
            principal = self._visitors.known(scope, headers)
            if principal is None:
                return False  # Not cached, and authentication may have to wait.
            principal.check("read", path)
            asked = requests.decode_read(scope["query_string"], headers, principal)
        except (BadRequest, ClusterError):
            return False  # The ASGI path reports the error.
        if asked.live is not Live.NO or asked.view is not None:
            return False
        try:
            self._visitors.spend(principal, requests=1)
            told = self._streams.read_now(path, asked.at, self._budget.page_bytes())
            response = None if told is None or _is_large(told) else self._page(told, asked)
        except Exception as error:
            self._refuse_read(request, error)
            return True
        if response is not None:
            self._answer(request, "GET", response)
            return True
        task = asyncio.ensure_future(self._read_and_answer(request, path, asked))
        self._waiting.add(task)
        task.add_done_callback(self._waiting.discard)
        return True

    async def _read_and_answer(self, request: Direct, path: str, asked: ReadRequest) -> None:
        try:
            self._answer(request, "GET", await self.read(path, asked))
        except Exception as error:
            self._refuse_read(request, error)

    def _refuse_read(self, request: Direct, error: Exception) -> None:
        match error:
            case ClusterError():
                self._answer(request, "GET", responses.refused(error))
            case BadRequest():  # Streams that are elsewhere have rules of their own.
                self._answer(request, "GET", responses.bad_request(error))
            case _:
                request.fail(error)

    async def read(self, path: str, asked: ReadRequest) -> Response:
        """The answer to a read that is not live. Raises ClusterError, BadRequest."""
        page = await self._streams.read(path, asked.at, self._budget.page_bytes())
        if _is_large(page):
            await self._forms.make(page, mark)
        return self._page(page, asked)

    def _page(self, told: Page | ReadRejected, asked: ReadRequest) -> Response:
        if not isinstance(told, Page):
            return responses.of_read(told)
        return pages.response(self._budget.admit(told), asked, self._clock.wall_ms())

    def _answer(self, request: Direct, method: str, response: Response) -> None:
        self._metrics.request(method, response.status)
        request.answer(response.status, responses.framed(response), response.body)


def _is_large(told: Page | ReadRejected) -> TypeGuard[Page]:
    """Whether to make its content may take long."""
    return isinstance(told, Page) and is_due(told) and told.size > AT_ONCE_BYTES
