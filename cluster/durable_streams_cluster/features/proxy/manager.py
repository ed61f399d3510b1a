"""Tracking of upstream responses in flight."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Iterator
from random import Random
from uuid import UUID

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, OverQuota, ShuttingDown
from durable_streams_cluster.common.fairness import FairCapacity
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.egress.allowlist import Target
from durable_streams_cluster.egress.client import UpstreamResponse
from durable_streams_cluster.egress.headers import RawHeaders
from durable_streams_cluster.features.proxy.claims import NameClaim
from durable_streams_cluster.features.proxy.metadata import (
    CreateRejectedError,
    Recording,
    ResponseMetadataStore,
    ResponseOutcome,
    StartRecord,
)
from durable_streams_cluster.features.proxy.recorder import ResponseRecorder
from durable_streams_cluster.features.proxy.upstream import UpstreamCaller
from durable_streams_cluster.http_api.auth import HttpAuthenticator
from durable_streams_cluster.telemetry.metrics import Metric, counter
from durable_streams_cluster.telemetry.supervisor import Supervisor

log = logging.getLogger(__name__)

FINAL_FLUSH_S = 1.0
"""The time reserved at the end of shutdown for storing data that was already received."""
CLAIM_MARGIN_S = 660
"""The time by which a claim outlives ``proxy.ttl``. Its recording can start up to one upstream timeout later."""
QUOTA_PROBE_TTL_MS = 60_000
"""The lifetime of a quota probe whose deletion fails."""
QUOTA_PROBE_HEADERS = [("x", "x" * 2048)]
"""A placeholder that is at least as large as the headers of a typical upstream response."""


class ResponseManager:
    """The owner of this process's recorders, its upstream connections and its capacity for upstream requests."""

    def __init__(
        self,
        config: ProxyConfig,
        upstream: UpstreamCaller,
        streams: StreamService,
        limits: Limits,
        registry: LimitRegistry,
        clock: Clock,
        rng: Random,
        supervisor: Supervisor,
    ) -> None:
        self._config = config
        self._upstream = upstream
        self._streams = streams
        self._limits = limits
        self._clock = clock
        self._rng = rng
        self._supervisor = supervisor
        self._recorders: dict[str, tuple[ResponseRecorder, asyncio.Task[ResponseOutcome]]] = {}
        self._outcomes = {outcome.value: 0 for outcome in ResponseOutcome}
        self._permits = FairCapacity(Limit.PROXY_REQUESTS, config.max_requests, registry)
        """One permit for each pending request and for each recorder."""
        self.request_bodies = FairCapacity(Limit.PROXY_BODY_BYTES, limits.shares.proxy_body_bytes, registry)
        """A handler holds its request's body here for as long as it refers to the body."""
        self._permit_released = asyncio.Event()
        self._draining = False
        self.metadata = ResponseMetadataStore(streams)

    def _new_id(self) -> str:
        return str(UUID(int=self._rng.getrandbits(128), version=4))

    def open_claim(self, principal: Principal, name: bytes) -> NameClaim:
        """Return a handle to the claim on one of the principal's request names."""
        return NameClaim(self._streams, self.metadata, principal, name)

    async def acquire_claim(
        self, claim: NameClaim, request_digest: str, principal: Principal, auth: HttpAuthenticator
    ) -> Recording | None:
        """Call ``NameClaim.acquire`` with a permit, because a request that waits keeps its body in memory."""
        expires_at_ms = self._clock.wall_ms() + (self._config.ttl_s + CLAIM_MARGIN_S) * 1000
        with self._reserve_permit(principal):
            return await claim.acquire(self._new_id(), request_digest, expires_at_ms, auth)

    @contextlib.asynccontextmanager
    async def request(
        self,
        principal: Principal,
        auth: HttpAuthenticator,
        method: str,
        target: Target,
        headers: RawHeaders,
        body: bytes,
    ) -> AsyncIterator[UpstreamResponse]:
        """Admit and send an upstream request, and yield its response.

        The block must either relay the response or pass it to ``start_recording``. An exception closes the response.

        Raises:
            Overloaded, OverQuota, ShuttingDown: The request was not sent.
            RequestRejected: The request failed, or the response is a redirect.
        """
        with self._reserve_permit(principal):
            await self._check_quota(principal, auth)
            upstream = await self._upstream.request(method, target, headers, body)
            try:
                yield upstream
            except BaseException:
                upstream.close()
                raise

    @contextlib.contextmanager
    def _reserve_permit(self, principal: Principal) -> Iterator[None]:
        """Reserve capacity for one upstream request. Raises Overloaded or ShuttingDown."""
        if self._draining:
            raise ShuttingDown("this node is shutting down; the upstream request was not sent")
        owner = principal.owner()
        self._permits.reserve(owner)
        try:
            yield
        finally:
            self._release_permit(owner)

    def _release_permit(self, owner: str | None) -> None:
        self._permits.release(owner)
        self._permit_released.set()

    async def _check_quota(self, principal: Principal, auth: HttpAuthenticator) -> None:
        """Check that the principal's quota allows another recording, before the upstream request is sent.

        Only the state machine knows the usage, so this creates an empty recording as a probe and deletes it. The check
        reserves nothing, and ignores other failures: ``start_recording`` decides.

        Raises:
            OverQuota: The quota is used up.
        """
        if not auth.has_quota(principal):
            return
        probe_id = self._new_id()
        start = StartRecord(200, QUOTA_PROBE_HEADERS, principal.credential)
        try:
            await self.metadata.create(probe_id, start, self._clock.wall_ms() + QUOTA_PROBE_TTL_MS, principal.owner())
        except OverQuota:
            raise
        except ClusterError, CreateRejectedError:
            pass
        finally:
            with contextlib.suppress(ClusterError):
                await self.metadata.delete(probe_id)

    async def start_recording(
        self, upstream: UpstreamResponse, headers: RawHeaders, principal: Principal, auth: HttpAuthenticator
    ) -> Recording:
        """Start recording a response body in the background. Call this inside ``request``.

        Args:
            upstream: The upstream response.
            headers: The upstream headers to store.
            principal: Owns the streams and pays for the recorded bytes.
            auth: Charges the principal, and aborts the recording if the principal is revoked.

        Raises:
            ClusterError: The cluster is unavailable. Nothing is recorded.
            CreateRejectedError: A stream could not be created. Nothing is recorded.
        """
        response_id = self._new_id()
        expires_s = self._clock.wall_ms() // 1000 + self._config.ttl_s
        text_headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]
        start = StartRecord(upstream.status, text_headers, principal.credential)
        await self.metadata.create(response_id, start, expires_s * 1000, principal.owner())
        size_limits = self._config.max_bytes, self._limits.max_append_bytes
        recorder = ResponseRecorder(self._streams, self.metadata, response_id, upstream, principal, auth, *size_limits)
        task = asyncio.create_task(recorder.run(), name="proxy recorder")
        self._recorders[response_id] = recorder, task
        self._permits.charge(principal.owner())
        task.add_done_callback(lambda done: self._on_recorder_done(response_id, principal.owner(), done))
        return Recording(response_id, expires_s)

    def _on_recorder_done(self, response_id: str, owner: str | None, task: asyncio.Task[ResponseOutcome]) -> None:
        del self._recorders[response_id]
        self._release_permit(owner)
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            self._supervisor.report("proxy-recorder", error, response_id=response_id)
        self._outcomes[(task.result() if error is None else ResponseOutcome.ERROR).value] += 1

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the metrics of recordings."""
        yield counter("proxy_recordings", "Finished recordings of responses, by outcome.", self._outcomes, "outcome")

    def drain(self) -> None:
        """Reject new upstream requests."""
        self._draining = True

    async def finish(self, timeout_s: float) -> None:
        """Wait for requests in flight, and end the remaining ones with an error before ``timeout_s`` expires."""
        self.drain()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s - FINAL_FLUSH_S):
                while self._permits.used:
                    self._permit_released.clear()
                    await self._permit_released.wait()
        for recorder, _ in self._recorders.values():
            recorder.stop(ResponseOutcome.ERROR)
        unfinished = [task for _, task in self._recorders.values()]
        if unfinished:
            log.warning("shutdown is truncating upstream responses", extra={"fields": {"responses": len(unfinished)}})
            await asyncio.wait(unfinished, timeout=FINAL_FLUSH_S)
        remaining_tasks = [task for _, task in self._recorders.values()]
        for task in remaining_tasks:
            task.cancel()
        await asyncio.gather(*remaining_tasks, return_exceptions=True)
        await self._upstream.aclose()
