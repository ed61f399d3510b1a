"""Claims on request names, which keep the proxy from sending a named request twice.

A claim is a stream whose path derives from the principal and the name. The process that creates it sends the request,
and renews the stream's lease until the upstream headers arrive. Other requests with that name wait until the stream is:

- closed with a pointer to the recording, which they then share,
- closed by an abort, which ends them too, or
- deleted after a failure, or closed by the expiry of its lease. One of them then claims the name again.

Each attempt has its own recording, so a signed URL or a cached outcome never refers to a later attempt. Every write
carries the stream's ID, so it cannot affect a later claim either.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from hashlib import sha256

from msgspec.structs import replace

from durable_streams_cluster.api.interface import Page, StreamService, Tail, parse_numeric_id
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import ClusterError, Unauthenticated, Unavailable
from durable_streams_cluster.common.formats import EncodedStruct, decode_json, encode_json
from durable_streams_cluster.features.proxy.errors import proxy_error
from durable_streams_cluster.features.proxy.metadata import (
    JSON_TYPE,
    LEASE,
    Recording,
    ResponseMetadataStore,
    ResponseOutcome,
)
from durable_streams_cluster.features.proxy.recorder import HEARTBEAT_INTERVAL_S, retry
from durable_streams_cluster.http_api.auth import HttpAuthenticator
from durable_streams_cluster.streams.commands import Append, Create, Delete, RenewLease
from durable_streams_cluster.streams.outcomes import ConfigMismatch, Created, LeaseRenewed


class _ClaimRecord(EncodedStruct, frozen=True, omit_defaults=True):
    """A message of a claim's stream. The last one is the current state."""

    attempt_id: str
    request_digest: str
    recording: Recording | None = None
    has_expired: bool = False


_LEASE = replace(LEASE, final_message=encode_json(_ClaimRecord("", "", has_expired=True)))
"""Expiry appends a message so that an abort need not. An abort therefore works even if the quota is used up."""


class NameClaim:
    """One request's handle to the claim on a name. Every method may raise ClusterError."""

    def __init__(
        self, streams: StreamService, metadata: ResponseMetadataStore, principal: Principal, name: bytes
    ) -> None:
        self._streams = streams
        self._metadata = metadata
        self._owner = principal.owner()
        key = encode_json((principal.credential.principal, name))
        self._path = f"__ds/proxy/names/{sha256(key).hexdigest()}"
        # The state as of the last successful ``_refresh``.
        self._record = _ClaimRecord("", "")
        self._stream_id = 0
        self._is_closed = False

    async def acquire(
        self, attempt_id: str, request_digest: str, expires_at_ms: int, auth: HttpAuthenticator
    ) -> Recording | None:
        """Return the recording of an earlier request with this name, or claim the name and return None.

        Raises:
            RequestRejected: The name belongs to a different request, or the request was aborted meanwhile.
        """
        body = encode_json(_ClaimRecord(attempt_id, request_digest))
        create = Create(self._path, JSON_TYPE, None, expires_at_ms, False, body, None, owner=self._owner, lease=_LEASE)
        is_first_read = True
        with self._streams.watch(self._path) as watch:
            while True:
                if not await self._refresh():
                    if not isinstance(result := await self._streams.submit(create), Created | ConfigMismatch):
                        raise Unavailable(f"failed to store the request's name: {type(result).__name__}")
                elif not self._is_closed:
                    if self._record.attempt_id == attempt_id:
                        return None
                    self._check_same_request(request_digest)
                    await watch.wait(HEARTBEAT_INTERVAL_S)
                elif await self._has_usable_recording(auth):
                    self._check_same_request(request_digest)
                    return self._record.recording
                elif self._is_aborted and not is_first_read:
                    raise self._lost_claim_error()
                else:
                    await self._streams.submit(Delete(self._path, self._stream_id))
                is_first_read = False

    @contextlib.asynccontextmanager
    async def keep_alive(self) -> AsyncIterator[None]:
        """Renew the acquired claim during the block. If it is aborted or expires, cancel the block and raise."""
        try:
            async with asyncio.timeout(None) as deadline:
                heartbeats = asyncio.create_task(self._send_heartbeats(deadline), name="proxy claim")
                try:
                    yield
                finally:
                    heartbeats.cancel()
        except TimeoutError:
            await self._refresh()
            raise self._lost_claim_error() from None

    async def publish(self, recording: Recording) -> None:
        """Point the acquired claim to its recording. If that fails, abort the recording and raise."""
        try:
            await self._close(encode_json(replace(self._record, recording=recording)))
            if self._record.recording != recording:
                raise self._lost_claim_error()
        finally:
            if self._record.recording != recording:
                await self._metadata.set_outcome(recording.response_id, ResponseOutcome.ABORTED)

    @contextlib.asynccontextmanager
    async def release_on_failure(self) -> AsyncIterator[None]:
        """Delete the acquired claim unless the block closes it, so that a retry need not wait for its lease."""
        stream_id = self._stream_id
        try:
            yield
        finally:
            if not self._is_closed:
                with contextlib.suppress(ClusterError):
                    await self._streams.submit(Delete(self._path, stream_id))

    async def abort(self) -> None:
        """Abort the request with this name, if one is in flight in any process."""
        if await self._refresh() and not self._is_closed:
            await self._close(b"")
        if self._record.recording is not None:
            await self._metadata.set_outcome(self._record.recording.response_id, ResponseOutcome.ABORTED)

    @property
    def _is_aborted(self) -> bool:
        return self._is_closed and self._record.recording is None and not self._record.has_expired

    async def _refresh(self) -> bool:
        """Read the claim, and return whether it exists."""
        page = await self._streams.read(self._path, Tail(1))
        if not isinstance(page, Page):
            return False
        self._record = decode_json(page.bodies[-1], _ClaimRecord, "the claim of a response")
        self._stream_id = parse_numeric_id(page.stream_id)
        self._is_closed = page.closed
        return True

    async def _close(self, body: bytes) -> None:
        """Try to close the claim, and read the result, because another process may have closed it first."""
        append = Append(self._path, JSON_TYPE, body, True, None, None, max_stream_id=self._stream_id)
        await retry(lambda: self._streams.submit(append))
        await retry(self._refresh)

    async def _send_heartbeats(self, deadline: asyncio.Timeout) -> None:
        heartbeat = RenewLease(self._path, max_stream_id=self._stream_id)
        with self._streams.watch(self._path) as watch, contextlib.suppress(ClusterError):
            await watch.wait(HEARTBEAT_INTERVAL_S)
            while isinstance(await retry(lambda: self._streams.submit(heartbeat)), LeaseRenewed):
                await watch.wait(HEARTBEAT_INTERVAL_S)
        deadline.reschedule(0)

    async def _has_usable_recording(self, auth: HttpAuthenticator) -> bool:
        recording = self._record.recording
        if recording is None or (metadata := await self._metadata.find_intact(recording.response_id)) is None:
            return False
        try:
            await auth.resolve(metadata.start.credential)
        except Unauthenticated:  # The signed URL acts for this credential, so it no longer works.
            return False
        return True

    def _check_same_request(self, request_digest: str) -> None:
        if request_digest != self._record.request_digest:
            message = "this name belongs to a request with another method, URL or body; use a new name"
            raise proxy_error(422, "REQUEST_NAME_REUSED", message, field="Durable-Request")

    def _lost_claim_error(self) -> Exception:
        if self._is_aborted:  # Model clients would retry a 409, which would undo the abort.
            return proxy_error(410, "REQUEST_ABORTED", "the request was aborted; send it again to start over")
        return Unavailable("the upstream request was cancelled, because the lease on its name expired; send it again")
