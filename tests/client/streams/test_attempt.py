"""Job attempts and their readers, against a real node in virtual time."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

import pytest

from durable_streams_client import (
    Attempt,
    AttemptFencedError,
    ClientClosedError,
    DurableStreamError,
    JobEndedError,
    JobState,
    LeaseExpiredError,
    QuotaExceededError,
    Stream,
    StreamNotFoundError,
    WriterLease,
)
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_client.types import AppendRequest, AppendResult
from tests.client.fake_transport import MisroutingProxy, hide_stream_id, make_client
from tests.client.streams.test_lease import JSON, LONG_S, contents, new_stream, on_every_route
from tests.support.httpx_bridge import HttpxClient, create_asgi_client
from tests.support.virtual_time_node import start_node

LEASE_S = 3

pytestmark = pytest.mark.loop("virtual")


class FaultyTransport:
    """The transport of one worker. It awaits ``delay`` before each request and response, and may repeat appends.

    With ``loses_responses``, it loses the response to its first append and to every second one after that.
    """

    def __init__(self, stream: Stream, delay: Callable[[], Awaitable[object]], *, loses_responses: bool) -> None:
        self._transport = stream._session.transport
        self._delay = delay
        self._losses = itertools.cycle([loses_responses, False])

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._transport, name)
        return partial(self._call, method) if name in ("head", "read", "renew_lease") else method

    def begin_append(self, request: AppendRequest, timeout_s: float) -> asyncio.Future[AppendResult]:
        return asyncio.ensure_future(self._append(request, timeout_s))

    async def _append(self, request: AppendRequest, timeout_s: float) -> AppendResult:
        result: AppendResult = await self._call(self._transport.begin_append, request, timeout_s)
        if next(self._losses):
            result = replace(await self._call(self._transport.begin_append, request, timeout_s), resent=True)
        return result

    async def _call(self, method: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        await self._delay()
        result = await method(*arguments)
        await self._delay()
        return result


class RejectingTransport(FaultyTransport):
    """A transport that answers ``QuotaExceededError`` to an append for which ``rejects(body)`` is true."""

    def __init__(self, stream: Stream, rejects: Callable[[bytes], bool]) -> None:
        super().__init__(stream, partial(asyncio.sleep, 0), loses_responses=False)
        self._rejects = rejects

    async def _append(self, request: AppendRequest, timeout_s: float) -> AppendResult:
        if self._rejects(request.body):
            raise QuotaExceededError("the quota is used up")
        return await super()._append(request, timeout_s)


def with_rejections(stream: Stream, rejects: Callable[[bytes], bool]) -> Stream:
    return make_client(RejectingTransport(stream, rejects)).stream(stream.path)


def with_faults(stream: Stream, delay: Callable[[], Awaitable[object]], *, loses_responses: bool = False) -> Stream:
    return make_client(FaultyTransport(stream, delay, loses_responses=loses_responses)).stream(stream.path)


@contextlib.asynccontextmanager
async def new_job(route: str = "grpc") -> AsyncIterator[Stream]:
    async with new_stream(route) as stream:
        await stream.create()
        yield stream


async def watch(stream: Stream, resume: JobState | None = None) -> list[JobState]:
    return [state async for state in stream.follow_job(resume=resume)]


async def final_state(stream: Stream, resume: JobState | None = None) -> tuple[str, int, list[Any]]:
    state = (await watch(stream, resume))[-1]
    return state.status, state.attempt, list(state.messages)


async def write(stream: Stream, *messages: Any) -> None:
    async with stream.attempt(lease_s=LEASE_S) as attempt:
        for message in messages:
            await attempt.append(message)
            await asyncio.sleep(1)


async def kill_attempt(stream: Stream, retry_on: tuple[type[Exception], ...] = (Exception,)) -> None:
    """Start an attempt that writes one message and then vanishes."""
    attempt = await stream.attempt(lease_s=LEASE_S, retry_on=retry_on).__aenter__()
    await attempt.append("partial")
    await asyncio.sleep(0.5)
    attempt._stop(ClientClosedError("the worker has died"))


@on_every_route
async def test_retry_replaces_output_of_dead_attempt(route: str) -> None:
    async with new_job(route) as stream:
        viewer = asyncio.create_task(watch(stream))
        await kill_attempt(stream)
        await write(stream, *"abcdefgh")  # This outlasts the dead attempt's lease.
        states = await viewer
        assert ("partial",) in [state.messages for state in states]
        assert "interrupted" not in [state.status for state in states]
        for resume in (None, *states[:-1]):
            assert await final_state(stream, resume) == ("completed", 2, list("abcdefgh"))


@on_every_route
async def test_retry_stops_hung_attempt_without_waiting_for_its_lease(route: str) -> None:
    async def hang(stream: Stream) -> None:
        async with stream.attempt(lease_s=3600) as attempt:
            await attempt.append("old")
            await attempt.run(asyncio.Event().wait())

    async with new_job(route) as stream:
        hung = asyncio.create_task(hang(stream))
        await asyncio.sleep(LONG_S)
        async with asyncio.timeout(1), stream.attempt() as attempt:
            with pytest.raises(AttemptFencedError, match="attempt 2 has taken over"):
                await hung
            await attempt.append("new")
        with pytest.raises(JobEndedError, match="closed"):
            await write(stream, "late")
        assert await final_state(stream) == ("completed", 2, ["new"])


@pytest.mark.parametrize("loses_responses", [False, True])
async def test_only_one_of_concurrent_attempts_keeps_running(*, loses_responses: bool) -> None:
    async with new_job() as stream:
        delay = partial(asyncio.sleep, 0.1)
        writes = [write(with_faults(stream, delay, loses_responses=loses_responses), *name * 9) for name in "abc"]
        results = await asyncio.gather(*writes, return_exceptions=True)
        assert sum(isinstance(result, AttemptFencedError) for result in results) == 2
        status, _, messages = await final_state(stream)
        assert (status, messages) == ("completed", ["abc"[results.index(None)]] * 9)


@on_every_route
@pytest.mark.parametrize("retry_on", [(), (ConnectionError,)])
async def test_exception_in_fenced_attempt_neither_fails_nor_retries_job(
    route: str, retry_on: tuple[type[Exception], ...]
) -> None:
    is_replaced = asyncio.Event()

    async def work(stream: Stream) -> None:
        async with stream.attempt(retry_on=retry_on):
            await is_replaced.wait()
            raise ConnectionError

    async with new_job(route) as stream:
        worker = asyncio.create_task(work(stream))
        await asyncio.sleep(1)
        async with stream.attempt():
            is_replaced.set()
            with pytest.raises(AttemptFencedError) as raised:
                await worker
        assert isinstance(raised.value.__cause__, ConnectionError)
        assert await final_state(stream) == ("completed", 2, [])


@on_every_route
async def test_resumed_attempt_neither_writes_nor_fences_its_successor(route: str) -> None:
    async with new_job(route) as stream:
        is_running = asyncio.Event()
        is_running.set()
        zombie = asyncio.create_task(write(with_faults(stream, is_running.wait), *range(LONG_S)))
        await asyncio.sleep(1.5)
        is_running.clear()
        await asyncio.sleep(2 * LEASE_S)
        async with stream.attempt() as attempt:
            is_running.set()
            with pytest.raises(AttemptFencedError):
                await zombie
            await attempt.append("new")
        assert await final_state(stream) == ("completed", 2, ["new"])


async def test_lost_lease_cancels_work_and_leaves_job_open() -> None:
    async with new_job() as stream:
        is_running = asyncio.Event()
        is_running.set()

        async def work() -> None:
            async with with_faults(stream, is_running.wait).attempt(
                lease_s=LEASE_S,
            ) as attempt:
                is_running.clear()
                asyncio.get_running_loop().call_later(LONG_S, is_running.set)
                await attempt.run(asyncio.Event().wait())

        with pytest.raises(LeaseExpiredError):
            await work()
        messages, is_closed = await contents(stream)
        assert (messages[-1]["status"], is_closed) == ("interrupted", False)


@on_every_route
@pytest.mark.parametrize("ending", ["close", "delete"])
@pytest.mark.parametrize("method", ["run", "iterate"])
async def test_cancellation_stops_silent_call_without_heartbeat(route: str, ending: str, method: str) -> None:
    is_called = asyncio.Event()
    is_stopped = asyncio.Event()

    async def call_model() -> None:
        is_called.set()
        try:
            await asyncio.Event().wait()
        finally:
            is_stopped.set()

    async def stream_model() -> AsyncIterator[str]:
        await call_model()
        yield "never"

    async def work(stream: Stream) -> None:
        async with stream.attempt(lease_s=3600) as attempt:
            await (attempt.run(call_model()) if method == "run" else anext(attempt.iterate(stream_model())))

    async with new_job(route) as stream:
        worker = asyncio.create_task(work(stream))
        await is_called.wait()
        await asyncio.sleep(LONG_S)
        await getattr(stream, ending)()
        with pytest.raises(JobEndedError):
            await asyncio.wait_for(worker, 1)
        assert is_stopped.is_set()
        with pytest.raises(JobEndedError):
            await write(stream, "retry")
        if ending == "close":
            assert await final_state(stream) == ("cancelled", 1, [])
        else:
            with pytest.raises(StreamNotFoundError):
                await stream.head()


async def test_cancellation_closes_source_while_caller_handles_an_item() -> None:
    is_stopped = asyncio.Event()

    async def stream_model() -> AsyncIterator[str]:
        try:
            yield "token"
        finally:
            is_stopped.set()

    async def work(stream: Stream) -> None:
        async with stream.attempt() as attempt:
            async for token in attempt.iterate(stream_model()):
                await stream.close()
                await is_stopped.wait()
                await attempt.append(token)

    async with new_job() as stream:
        with pytest.raises(JobEndedError):
            await work(stream)


@on_every_route
async def test_exception_allows_immediate_retry_unless_it_is_final(route: str) -> None:
    async def stream_model(error: Exception) -> AsyncIterator[str]:
        yield str(error)
        raise error

    async def work(attempt: Attempt, error: Exception) -> None:
        async with asyncio.timeout(1), attempt:
            async for token in attempt.iterate(stream_model(error)):
                await attempt.append(token)

    async with new_job(route) as stream:
        for error in (ConnectionError("transient"), ValueError("final")):
            with pytest.raises(type(error)):
                await work(stream.attempt(retry_on=(ConnectionError,)), error)
        assert await final_state(stream) == ("failed", 2, ["final"])


@on_every_route
@pytest.mark.parametrize("work_s", [0, LONG_S])
@pytest.mark.parametrize(
    ("rejected", "status"),
    [([b"output"], "failed"), ([b"running"], "failed")],
)
async def test_rejected_write_ends_job_only_in_last_attempt(
    route: str, work_s: int, rejected: list[bytes], status: str
) -> None:
    async def work(stream: Stream, retry_on: tuple[type[Exception], ...]) -> None:
        worker = with_rejections(stream, lambda body: any(text in body for text in rejected))
        async with worker.attempt(retry_on=retry_on) as attempt:
            await attempt.append("output")
            if work_s:
                await attempt.run(asyncio.sleep(work_s))

    async with new_job(route) as stream:
        with pytest.raises(QuotaExceededError):
            await work(stream, (Exception,))
        assert not (await stream.head()).closed
        with pytest.raises(QuotaExceededError):
            await work(stream, ())
        assert (await stream.head()).closed
        assert (await watch(stream))[-1].status == status


@on_every_route
async def test_attempt_with_rejected_write_does_not_fail_its_successor(route: str) -> None:
    is_replaced = asyncio.Event()

    async def work(stream: Stream) -> None:
        async with with_rejections(stream, lambda body: b"output" in body).attempt(retry_on=()) as attempt:
            await attempt.append("output")
            await is_replaced.wait()

    async with new_job(route) as stream:
        worker = asyncio.create_task(work(stream))
        await asyncio.sleep(1)
        async with stream.attempt() as attempt:
            is_replaced.set()
            with pytest.raises(QuotaExceededError):
                await worker
            await attempt.append("new")
        assert await final_state(stream) == ("completed", 2, ["new"])


@on_every_route
async def test_stream_lease_fails_job_only_when_no_attempt_is_alive(route: str) -> None:
    async with new_stream(route) as stream:
        await stream.create(lease=WriterLease(2 * LEASE_S))
        viewer = asyncio.create_task(watch(stream))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LONG_S), stream.attempt(lease_s=LEASE_S):
                await asyncio.Event().wait()
        assert [state.status for state in await viewer] == ["running", "interrupted", "failed"]
        with pytest.raises(JobEndedError):
            await write(stream)


def with_slow_appends(stream: Stream) -> Stream:
    """Return a handle whose appends take longer than a lease of ``LEASE_S``."""

    class SlowTransport(FaultyTransport):
        async def _append(self, request: AppendRequest, timeout_s: float) -> AppendResult:
            await asyncio.sleep(3 * LEASE_S)
            return await super()._append(request, timeout_s)

    return make_client(SlowTransport(stream, partial(asyncio.sleep, 0), loses_responses=False)).stream(stream.path)


async def test_slow_start_and_completion_renew_stream_lease() -> None:
    async with new_stream("grpc") as stream:
        await stream.create(lease=WriterLease(LEASE_S))
        await write(with_slow_appends(stream), "a")
        assert await final_state(stream) == ("completed", 1, ["a"])


async def test_cancelled_start_lets_stream_lease_expire() -> None:
    async with new_stream("grpc") as stream:
        await stream.create(lease=WriterLease(LEASE_S))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(write(with_slow_appends(stream)), 2 * LEASE_S)
        await asyncio.sleep(LONG_S)
        assert (await stream.head()).lease_expired


async def test_output_that_imitates_a_marker_is_delivered_unchanged() -> None:
    output = [None, [1], {"$attempt": 9, "status": "running"}, {"$attempt": 1, "output": 2}, {"status": "failed"}]
    async with new_job() as stream:
        await write(stream, *output)
        assert await final_state(stream) == ("completed", 1, output)


async def test_rejects_stream_that_is_not_json() -> None:
    async with new_stream("grpc") as stream:
        await stream.create(content_type="text/plain")
        with pytest.raises(ValueError, match=JSON):
            await write(stream)


async def test_retry_does_not_depend_on_earlier_markers() -> None:
    async with new_job() as stream:
        await kill_attempt(stream)
        await stream.trim(before=(await stream.head()).offset)
        async with stream.attempt() as attempt:
            assert attempt.number == 2


async def test_interleaved_attempts_leave_one_copy_of_the_output(seed: int) -> None:
    random = Random(seed)
    completions: list[int] = []

    async def delay() -> None:
        is_paused = random.random() < 0.06
        await asyncio.sleep(random.uniform(0, 3 * LEASE_S) if is_paused else random.choice([0, 0.1]))

    async def work(stream: Stream, worker: int, *, raises: bool) -> None:
        async with stream.attempt(lease_s=LEASE_S) as attempt:
            for index in range(4):
                await attempt.append([attempt.number, worker, index])
                await asyncio.sleep(0.5)
            if raises:
                raise ConnectionError
        completions.append(worker)

    async def deliver(stream: Stream, worker: int) -> None:
        await asyncio.sleep(random.choice([0, 0, random.uniform(0, 10)]))
        faulty = with_faults(stream, delay, loses_responses=random.random() < 0.3)
        with contextlib.suppress(TimeoutError, ConnectionError, JobEndedError, LeaseExpiredError):
            async with asyncio.timeout(random.choice([None, random.uniform(0, 8)])):
                await work(faulty, worker, raises=random.random() < 0.6)

    async with new_job() as stream:
        viewer = asyncio.create_task(watch(stream))
        await asyncio.gather(*(deliver(stream, worker) for worker in range(5)))
        with contextlib.suppress(JobEndedError):
            await work(stream, 5, raises=False)
        states = await viewer
        log, _ = await contents(stream)
        await asyncio.sleep(LONG_S)  # Let the delayed requests arrive.

        running = None
        latest = 0
        workers: dict[int, int] = {}
        for message in log:
            if isinstance(message, list):
                assert message[0] == running, "output lies outside its attempt"
                assert workers.setdefault(message[0], message[1]) == message[1], "two workers share an attempt"
            elif message["status"] == "running":
                assert message["$attempt"] > latest, "an attempt has started after a later one"
                running = message["$attempt"]
                latest = running
            else:
                # The number is higher if a worker has died between acquiring the lease and storing its marker.
                assert message["$attempt"] >= latest, "a final message lies inside a later attempt"
                running = None
        number = states[-1].attempt
        assert completions in ([], [workers[number]])  # A worker may die before it learns of its success.
        for resume in (None, random.choice(states[:-1])):
            expected = [[number, workers[number], index] for index in range(4)]
            assert await final_state(stream, resume) == ("completed", number, expected)
        assert states[-1].messages == tuple(expected)


async def test_refuses_to_start_if_proxy_hides_stream_id() -> None:
    http_client = create_asgi_client((await start_node()).app)
    http_client.event_hooks["response"] = [hide_stream_id]
    async with make_client(HttpTransport("http://node", client=HttpxClient(http_client))) as client:
        stream = client.stream("job", content_type=JSON)
        await stream.create()
        with pytest.raises(DurableStreamError, match="lacks the Stream-Id header"):
            await write(stream, "output")
        assert (await stream.read()).json() == []


async def test_new_client_runs_job_after_404_from_proxy() -> None:
    proxy = MisroutingProxy((await start_node()).app)
    async with make_client(proxy.create_transport()) as creator:
        await creator.stream("job", content_type=JSON).create()
    proxy.misroute(1)
    async with make_client(proxy.create_transport()) as client:
        stream = client.stream("job", content_type=JSON)
        await write(stream, "output")
        assert await final_state(stream) == ("completed", 1, ["output"])
