"""The admin client: cluster status, membership changes, diagnostics and checkpoints.

Any node serves these requests at its ``--grpc`` address.
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, NamedTuple

import grpc

from durable_streams_client.errors import AdminError
from durable_streams_client.transport.grpc.transport import metadata_of
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import Token
from durable_streams_proto.v1.admin_pb2 import (
    CheckpointManifest,
    CheckpointRequest,
    CheckpointResponse,
    DiagnoseRequest,
    OwnerUsage,
    StatusRequest,
    StatusResponse,
    UsageRequest,
)
from durable_streams_proto.v1.admin_pb2_grpc import AdminStub
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse
from durable_streams_proto.v1.streams_pb2 import TopologyRequest, TopologyResponse
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub

CONNECT_S = 3.0
"""The timeout for connecting to one node."""
STATUS_S = 10.0
"""The timeout for one node's status response. The node itself waits about three seconds for the other members."""
LOOK_S = 8.0
"""The maximum time that one node may take to return its diagnostics."""
LEAST_S = 2.0
"""The minimum timeout of a change request, even if the deadline is closer. A timeout leaves the outcome unknown."""
AGAIN_S = 0.5
"""The delay between attempts while the cluster has no leader."""
COPY_S = 60.0
"""The minimum timeout for creating a checkpoint. The node must flush its memtables and reach a leader."""
PIECE_S = 120.0
"""The timeout for each checkpoint chunk. A node that is silent for this long has lost its disk or is down."""
OWNERS = 1000
"""The number of owners in a full page of the Usage RPC."""

_AGAIN = "Next step: run the backup again; files that are already stored are not uploaded twice"
_LOOK = "Next step: check the result with durable-streams admin members"


class Diagnosis(NamedTuple):
    """The diagnostics collected from a cluster's nodes."""

    parts: dict[str, Mapping[str, str]]
    """The diagnostic files of each node, as ``{node: {file name: text}}``."""
    failures: dict[str, str]
    """The error for each address that returned no diagnostics."""


class Copied:
    """A checkpoint of a node's store that is ready for download. :meth:`Admin.copy` creates it.

    Attributes:
        manifest: The origin of the checkpoint and the list of its files.
    """

    def __init__(self, target: str, made: CheckpointManifest, call: Any) -> None:
        self.made = made
        self._target = target
        self._call = call

    async def pieces(self, wanted: Sequence[int]) -> AsyncIterator[bytes]:
        """Download files of the checkpoint. Call this at most once.

        Args:
            wanted: The files to download, as indexes into the manifest's ``files``.

        Yields:
            The contents of the files in the requested order. A chunk is at most 1 MiB and never spans two files.

        Raises:
            AdminError: The node aborted the transfer or sent nothing for 120 seconds.
        """
        left = sum(self.made.files[number].size for number in wanted)
        try:
            await self._call.write(CheckpointRequest(file_indexes=wanted))
            await self._call.done_writing()
            while left:
                async with asyncio.timeout(PIECE_S):
                    reply = await self._call.read()
                if not isinstance(reply, CheckpointResponse):
                    break
                left -= len(reply.chunk)
                yield reply.chunk
        except grpc.aio.AioRpcError as error:
            raise AdminError(f"{self._target} aborted the backup: {_words(error)}. {_AGAIN}") from error
        except TimeoutError:
            raise AdminError(f"{self._target} sent no backup data for {PIECE_S:g} s. {_AGAIN}") from None
        if left:
            raise AdminError(f"{self._target} ended the backup before sending all files. {_AGAIN}")


class Admin:
    """A client for cluster administration. It tries the targets in order until one responds.

    Each call opens its own connections, so the client does not need to be closed. Every method raises
    :class:`AdminError` if the cluster rejects the credentials; ``diagnose`` records that as a failure of the node.
    """

    def __init__(
        self, targets: Sequence[str], timeout_s: float, token: Token | None = None, tls: Tls | None = None
    ) -> None:
        """Create a client without connecting.

        Args:
            targets: The ``HOST:PORT`` of one or more nodes' ``--grpc`` listeners.
            timeout_s: The time limit for each method call, in seconds.
            token: A bearer token with the ``admin`` scope, or a function that returns one. Required if the cluster has
                authentication enabled.
            tls: The trusted CA and the optional client certificate. None connects without TLS.
        """
        assert targets
        self._metadata = metadata_of(token)
        self._credentials = tls.for_grpc() if tls is not None else None
        self._targets = targets
        self._timeout_s = timeout_s

    async def status(self, *, members_only: bool = False) -> StatusResponse:
        """Return the cluster's leader and members, with the status of each member.

        A node that cannot confirm its state with the leader may be partitioned or removed. Its response is returned
        only if no other target has a confirmed one.

        Args:
            members_only: Return only the membership, without querying each member for its status.

        Returns:
            The status. If ``leader_confirmed`` is false, it may be stale.

        Raises:
            AdminError: No target responded within the timeout.
        """
        failures, request, outdated = [], StatusRequest(members_only=members_only), None
        try:
            async with asyncio.timeout(self._timeout_s):
                for target in self._targets:
                    try:
                        async with self._reach(target) as channel:
                            status = AdminStub(channel).Status
                            reply = await status(request, timeout=STATUS_S, metadata=self._metadata())
                    except (grpc.aio.AioRpcError, OSError) as error:
                        _check_welcome(error)
                        failures.append(f"{target}: {_words(error)}")
                        continue
                    if reply.leader_confirmed:
                        return reply
                    outdated = outdated or reply
        except TimeoutError:
            failures.append(f"timed out after {self._timeout_s:g} s")
        if outdated is not None:
            return outdated
        raise _unreachable(failures)

    async def usage(self) -> list[OwnerUsage]:
        """Return the storage used by each stream owner, according to one node.

        Returns:
            One entry per owner, in descending order of stored bytes. Streams have owners only if the cluster has
            authentication enabled.

        Raises:
            AdminError: No target responded within the timeout.
        """
        failures = []
        try:
            async with asyncio.timeout(self._timeout_s):
                for target in self._targets:
                    try:
                        async with self._reach(target) as channel:
                            return await self._usage(channel)
                    except (grpc.aio.AioRpcError, OSError) as error:
                        _check_welcome(error)
                        failures.append(f"{target}: {_words(error)}")
        except TimeoutError:
            failures.append(f"timed out after {self._timeout_s:g} s")
        raise _unreachable(failures)

    async def _usage(self, channel: grpc.aio.Channel) -> list[OwnerUsage]:
        usage, owners = AdminStub(channel).Usage, list[OwnerUsage]()
        while True:
            request = UsageRequest(after=owners[-1].owner if owners else "")
            found = (await usage(request, metadata=self._metadata())).owners
            owners += found
            if len(found) < OWNERS:
                return sorted(owners, key=lambda each: (-each.stored_bytes, -each.streams, each.owner))

    @asynccontextmanager
    async def copy(self) -> AsyncIterator["Copied"]:
        """Create a checkpoint of a node's store, as the source of a backup.

        The checkpoint is consistent and contains every write acknowledged before this call. Each target gets the
        client's timeout, but at least 60 seconds, to create it.

        Yields:
            The checkpoint. Its files can be downloaded until the ``async with`` block ends.

        Raises:
            AdminError: No target could create a checkpoint.
        """
        copied, failures = None, []
        async with AsyncExitStack() as stack:
            for target in self._targets:
                try:
                    copied = await self._copied(target, await stack.enter_async_context(self._reach(target)))
                    break
                except (grpc.aio.AioRpcError, OSError) as error:
                    _check_welcome(error)
                    failures.append(f"{target}: {_words(error)}")
            if copied is None:
                raise _unreachable(failures)
            yield copied

    async def _copied(self, target: str, channel: grpc.aio.Channel) -> "Copied":
        """Request a checkpoint and wait for its manifest. Raises OSError if none arrives."""
        call, wait_s = AdminStub(channel).Checkpoint(metadata=self._metadata()), max(self._timeout_s, COPY_S)
        try:
            async with asyncio.timeout(wait_s):
                first = await call.read()
        except TimeoutError:
            raise OSError(f"no checkpoint within {wait_s:g} s") from None
        if not isinstance(first, CheckpointResponse):
            raise OSError("the node ended the call without a checkpoint")  # Treated like an unreachable node.
        return Copied(target, first.manifest, call)

    async def change(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Change the membership or transfer leadership, and wait until the change is complete.

        While the cluster has no leader, the request is retried until the timeout. It is never retried after an
        ambiguous failure.

        Args:
            request: The change: ``join``, ``add``, ``promote``, ``remove``, ``update`` or ``transfer``.

        Returns:
            The response, with the membership after the change.

        Raises:
            AdminError: The change was rejected, no target or no leader was available, or the outcome is unknown. The
                message says which.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + self._timeout_s
        while True:
            failures, leaderless = [], None
            for target in self._targets:
                reply = await self._ask(target, request, max(end - loop.time(), LEAST_S))
                if isinstance(reply, str):
                    failures.append(f"{target}: {reply}")
                elif reply.result == MemberChangeResponse.NO_LEADER:
                    leaderless = reply.message
                else:
                    return _done(reply)
            if leaderless is None:
                raise _unreachable(failures)
            if loop.time() + AGAIN_S >= end:
                step = "Next step: check with durable-streams admin status that a majority of the voters is reachable"
                raise AdminError(f"timed out after {self._timeout_s:g} s; nothing was changed: {leaderless}. {step}")
            await asyncio.sleep(AGAIN_S)

    async def diagnose(self) -> "Diagnosis":
        """Collect diagnostics from the targets and from every node that they know of.

        This also works while the cluster has no leader.

        Returns:
            The diagnostic files of each node that responded, and the error for each address that did not.

        Raises:
            AdminError: No node responded.
        """
        found, asked = Diagnosis({}, {}), set[str]()
        waiting = set(self._targets)
        # Stay below the overall timeout, so that a hung node is always reported as a failure.
        each_s = min(LOOK_S, self._timeout_s / 2)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                while waiting:
                    asked |= waiting
                    # Query concurrently, so that a hung node does not delay the others.
                    told = await asyncio.gather(*(self._look_at(target, found, each_s) for target in sorted(waiting)))
                    waiting = set(itertools.chain.from_iterable(told)) - asked
        found.failures.update(dict.fromkeys(waiting - asked, f"not contacted within {self._timeout_s:g} s"))
        if not found.parts:
            raise _unreachable([f"{target}: {why}" for target, why in sorted(found.failures.items())])
        return found

    async def leader(self) -> StatusResponse:
        """Wait until the cluster has a confirmed leader.

        Returns:
            The cluster status, with ``leader`` and ``leader_confirmed`` set.

        Raises:
            AdminError: No target responded, or no leader was elected within the timeout.
        """
        try:
            async with asyncio.timeout(self._timeout_s):
                while True:
                    reply = await self.status()
                    if reply.leader_confirmed and reply.leader:
                        return reply
                    await asyncio.sleep(AGAIN_S)
        except TimeoutError:
            step = "Next step: check which members are reachable with durable-streams admin status"
            raise AdminError(f"no leader within {self._timeout_s:g} s. {step}") from None

    async def _ask(self, target: str, request: MemberChangeRequest, timeout_s: float) -> MemberChangeResponse | str:
        """Send a change to one node. Return its response, or an error text if it is safe to try another node."""
        asked = False
        try:
            async with self._reach(target) as channel:
                asked = True
                return await AdminStub(channel).ChangeMembership(request, timeout=timeout_s, metadata=self._metadata())
        except grpc.aio.AioRpcError as error:
            _check_welcome(error)
            if error.code() is grpc.StatusCode.INVALID_ARGUMENT:
                raise AdminError(f"invalid request: {error.details()}") from error
            if error.code() in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.RESOURCE_EXHAUSTED):
                return _words(error)
            raise AdminError(f"outcome unknown: {target}: {_words(error)}. {_LOOK}") from error
        except OSError as error:
            assert not asked, "only connecting can raise OSError"
            return _words(error)

    @asynccontextmanager
    async def _reach(self, target: str) -> AsyncIterator[grpc.aio.Channel]:
        """Open a channel. Probe the port first and raise OSError if it is closed, which gRPC is slow to detect."""
        host, _, port = target.rpartition(":")
        try:
            async with asyncio.timeout(CONNECT_S):
                _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        except TimeoutError as error:
            raise OSError(f"no connection within {CONNECT_S:g} s") from error
        writer.close()
        # Ignore HTTP_PROXY and related variables, which are meant for external traffic.
        options = [("grpc.enable_http_proxy", 0)]
        if self._credentials is None:
            made = grpc.aio.insecure_channel(target, options=options)
        else:
            made = grpc.aio.secure_channel(target, self._credentials, options=options)
        async with made as channel:
            yield channel

    async def _look_at(self, target: str, found: Diagnosis, timeout_s: float) -> Sequence[str]:
        """Add one node's diagnostics or its error to ``found``. Return the addresses of the other nodes."""
        name, others = target, list[str]()
        try:
            async with asyncio.timeout(timeout_s), self._reach(target) as channel:
                try:
                    first = (
                        await StreamsStub(channel).WatchTopology(TopologyRequest(), metadata=self._metadata()).read()
                    )
                    if isinstance(first, TopologyResponse):
                        name, others = first.node, [each.target for each in first.nodes if each.name != first.node]
                except grpc.aio.AioRpcError:
                    pass  # The node has not joined a cluster yet. Its diagnostics show what it is waiting for.
                reply = await AdminStub(channel).Diagnose(DiagnoseRequest(), metadata=self._metadata())
                found.parts[name] = dict(reply.files)
        except TimeoutError:
            found.failures[target] = f"no response within {timeout_s:g} s"
        except (grpc.aio.AioRpcError, OSError) as error:
            found.failures[target] = _words(error)
        return others


def _check_welcome(error: Exception) -> None:
    """Raise AdminError if the node rejected the credentials. The other nodes would reject them too."""
    refusals = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)
    if isinstance(error, grpc.aio.AioRpcError) and error.code() in refusals:
        step = "Next step: pass an admin token with --token; create one with durable-streams token mint --allow admin"
        raise AdminError(f"{error.details()}. {step}") from None


def _done(reply: MemberChangeResponse) -> MemberChangeResponse:
    if reply.result == MemberChangeResponse.DONE:
        return reply
    if reply.result == MemberChangeResponse.REJECTED:
        raise AdminError(reply.message)
    raise AdminError(f"outcome unknown: {reply.message}. {_LOOK}")


def _unreachable(failures: Sequence[str]) -> AdminError:
    step = "Next step: pass the --grpc addresses of running nodes with --target HOST:PORT,..."
    return AdminError(f"no node is available: {'; '.join(failures)}. {step}")


def _words(error: Exception) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name}: {error.details()}"
    return error.strerror or str(error) if isinstance(error, OSError) else str(error)
