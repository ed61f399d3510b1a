"""The admin client: cluster status, membership changes, diagnostics and checkpoints.

Any node serves these requests at its ``--grpc`` address.
"""

import asyncio
import contextlib
import itertools
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import grpc

from durable_streams_client.admin.backup.coordinator import CheckpointCoordinator
from durable_streams_client.admin.purge import PurgeProgress, describe_progress
from durable_streams_client.errors import AdminError
from durable_streams_client.transport.advice import find_advice
from durable_streams_client.transport.grpc.codec import decode_status
from durable_streams_client.transport.grpc.process import find_grpc_obstacle, prepare_grpc
from durable_streams_client.transport.grpc.transport import create_metadata_provider
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import Token
from durable_streams_common.grpc_wakeups import install_wakeup_drain
from durable_streams_common.user_agent import USER_AGENT
from durable_streams_proto.v1.admin_pb2 import (
    CheckpointManifest,
    CheckpointRequest,
    CheckpointResponse,
    DiagnoseRequest,
    HoldRequest,
    OwnerUsage,
    PurgeRequest,
    PurgeResponse,
    ReleaseHoldRequest,
    SetWriteModeRequest,
    SetWriteModeResponse,
    StatusRequest,
    StatusResponse,
    UsageRequest,
)
from durable_streams_proto.v1.admin_pb2_grpc import AdminStub
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse
from durable_streams_proto.v1.streams_pb2 import TopologyRequest, TopologyResponse
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub

if TYPE_CHECKING:
    from durable_streams_proto.v1.admin_pb2_grpc import AdminAsyncStub

CONNECT_TIMEOUT_S = 3.0
"""The timeout for connecting to one node."""
STATUS_TIMEOUT_S = 10.0
"""The timeout for one node's status response. The node itself waits about three seconds for the other members."""
DIAGNOSE_TIMEOUT_S = 8.0
"""The maximum time that one node may take to return its diagnostics."""
MIN_CHANGE_TIMEOUT_S = 2.0
"""The minimum timeout of a change request, even if the deadline is closer. A timeout leaves the outcome unknown."""
RETRY_INTERVAL_S = 0.5
"""The delay between attempts while the cluster has no leader."""
CHECKPOINT_TIMEOUT_S = 60.0
"""The minimum timeout for creating a checkpoint. The node must flush its memtables and reach a leader."""
HOLD_TIMEOUT_S = 12.0
"""The timeout for holding or releasing a shard. The node itself waits up to eight seconds for the shard."""
CHUNK_TIMEOUT_S = 120.0
"""The timeout for each checkpoint chunk. A node that is silent for this long has lost its disk or is down."""
PURGE_POLL_S = 1.0
"""The interval between status requests during a purge."""
PURGE_FAILED_POLLS = 3
"""The number of consecutive status requests that must show only failed members, so that an election fails no purge."""
USAGE_PAGE_SIZE = 1000
"""The number of owners in a full page of the Usage RPC."""

_RETRY_BACKUP_HINT = "Next step: run the backup again; files that are already stored are not uploaded twice"
_CHECK_MEMBERS_HINT = "Next step: check the result with durable-streams admin members"


class Diagnostics(NamedTuple):
    """The diagnostics collected from a cluster's nodes."""

    files: dict[str, Mapping[str, str]]
    """The diagnostic files of each node, as ``{node: {file name: text}}``. With several shards, each process of a
    node has its own entry, such as ``n1-shard-0``."""
    failures: dict[str, str]
    """The error for each address that returned no diagnostics."""


class Checkpoint:
    """A checkpoint of a node's store that is ready for download. :meth:`Admin.checkpoints` creates it.

    Attributes:
        manifest: The origin of the checkpoint and the list of its files.
    """

    def __init__(self, target: str, manifest: CheckpointManifest, call: Any) -> None:
        self.manifest = manifest
        self._target = target
        self._call = call

    def discard(self) -> None:
        """End the transfer, so that the node deletes the checkpoint."""
        self._call.cancel()

    async def read_files(self, file_indexes: Sequence[int]) -> AsyncIterator[bytes]:
        """Download files of the checkpoint. Call this at most once.

        Args:
            file_indexes: The files to download, as indexes into the manifest's ``files``.

        Yields:
            The contents of the files in the requested order. A chunk is at most 1 MiB and never spans two files.

        Raises:
            AdminError: The node aborted the transfer or sent nothing for 120 seconds.
        """
        remaining_bytes = sum(self.manifest.files[index].size for index in file_indexes)
        try:
            await self._call.write(CheckpointRequest(file_indexes=file_indexes))
            await self._call.done_writing()
            while remaining_bytes:
                async with asyncio.timeout(CHUNK_TIMEOUT_S):
                    response = await self._call.read()
                if not isinstance(response, CheckpointResponse):
                    break
                remaining_bytes -= len(response.chunk)
                yield response.chunk
        except grpc.aio.AioRpcError as error:
            message = f"{self._target} aborted the backup: {_describe_error(error)}"
            if "Next step:" not in message:
                message += f". {_RETRY_BACKUP_HINT}"
            raise AdminError(message) from error
        except TimeoutError:
            raise AdminError(
                f"{self._target} sent no backup data for {CHUNK_TIMEOUT_S:g} s. {_RETRY_BACKUP_HINT}"
            ) from None
        if remaining_bytes:
            raise AdminError(f"{self._target} ended the backup before sending all files. {_RETRY_BACKUP_HINT}")


class Checkpoints(NamedTuple):
    """The checkpoints of all shards, which together are consistent."""

    cluster: str
    """The cluster ID or, with several shards, the deployment ID."""
    shards: Sequence[Checkpoint]
    """One checkpoint per shard, in the order of their numbers."""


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
        self._metadata = create_metadata_provider(token)
        self._tls = tls
        self._credentials = tls.for_grpc() if tls is not None else None
        self._targets = targets
        self._timeout_s = timeout_s

    async def status(self, *, members_only: bool = False, shard: int | None = None) -> StatusResponse:
        """Return the cluster's leader and members, with the status of each member.

        A node that cannot confirm its state with the leader may be partitioned or removed. Its response is returned
        only if no other target has a confirmed one.

        Args:
            members_only: Return only the membership, without querying each member for its status.
            shard: Report only this shard.

        Returns:
            The status. If ``leader_confirmed`` is false, it may be stale. If it covers several shards, ``shards`` has
            the leader and the members of each, including the shards that are down.

        Raises:
            AdminError: No target responded within the timeout, or the shard does not exist.
        """
        failures = []
        request = StatusRequest(members_only=members_only, shard=shard)
        stale = list[StatusResponse]()
        try:
            async with asyncio.timeout(self._timeout_s):
                for target in self._targets:
                    try:
                        response = await self._fetch_status(target, request)
                    except (grpc.aio.AioRpcError, OSError) as error:
                        _raise_if_unauthorized(error)
                        _raise_if_invalid(error)
                        failures.append(f"{target}: {_describe_error(error)}")
                        continue
                    if response.leader_confirmed:
                        return response
                    stale.append(response)
        except TimeoutError:
            failures.append(f"timed out after {self._timeout_s:g} s")
        if stale:
            return max(stale, key=lambda response: sum(each.leader_confirmed for each in response.shards))
        raise _unreachable_error(failures)

    async def _fetch_status(self, target: str, request: StatusRequest) -> StatusResponse:
        async with self._connect(target) as channel:
            return await AdminStub(channel).Status(request, timeout=STATUS_TIMEOUT_S, metadata=self._metadata())

    async def usage(self) -> list[OwnerUsage]:
        """Return the storage used by each stream owner, according to one node of each shard.

        Returns:
            One entry per owner, in descending order of stored bytes. Streams have owners only if the cluster has
            authentication enabled.

        Raises:
            AdminError: No target responded within the timeout.
        """
        async with AsyncExitStack() as stack:
            return await self._try_targets(stack, self._targets, self._fetch_usage, self._timeout_s)

    async def _fetch_usage(self, _target: str, channel: grpc.aio.Channel) -> list[OwnerUsage]:
        usage = AdminStub(channel).Usage
        owners = list[OwnerUsage]()
        while True:
            request = UsageRequest(after=owners[-1].owner if owners else "")
            page = (await usage(request, metadata=self._metadata())).owners
            owners += page
            if len(page) < USAGE_PAGE_SIZE:
                return sorted(owners, key=lambda entry: (-entry.stored_bytes, -entry.streams, entry.owner))

    async def purge(self, on_progress: Callable[[PurgeProgress], object] = lambda _: None) -> list[str]:
        """Erase all deleted, expired and trimmed data from the files of every member of every shard.

        The call waits until the members have finished, which can take as long as rewriting their stores. The client's
        timeout applies only to each request. Cancelling the call does not stop the members.

        Args:
            on_progress: Called whenever the progress of a member changes.

        Returns:
            The names of the members.

        Raises:
            AdminError: No target responded, or some members are unreachable or have no leader. In the latter case, the
                message names them, and all other members have finished.
        """

        async def request(_target: str, channel: grpc.aio.Channel) -> PurgeResponse:
            return await AdminStub(channel).Purge(PurgeRequest(), metadata=self._metadata())

        async with AsyncExitStack() as stack:
            purge = await self._try_targets(stack, self._targets, request, self._timeout_s)
        members = list[PurgeProgress]()
        failed_polls = 0
        while failed_polls < PURGE_FAILED_POLLS:
            await asyncio.sleep(PURGE_POLL_S)
            previous = members
            members = list(describe_progress(purge, await self.status()))
            for progress in members:
                if progress not in previous:
                    on_progress(progress)
            states = {progress.state for progress in members}
            if states == {"done"}:
                return [progress.member for progress in members]
            failed_polls = 0 if "running" in states else failed_polls + 1
        failures = "; ".join(f"{member}: {detail}" for member, state, detail in members if state == "failed")
        raise AdminError(
            f"the purge is incomplete on {failures}. Next step: if the deployment is read-only, wait until it is "
            "writable. Otherwise, bring these members back, or remove them and delete their data directories; then "
            "purge again"
        )

    async def set_write_mode(
        self, mode: Literal["writable", "read-only", "sealed"], *, unseal: bool = False
    ) -> list[str]:
        """Set the write mode of every shard. The call is safe to repeat.

        Args:
            mode: The new mode. A shard that is not writable serves reads, and rejects writes with a retryable error.
                Seal a deployment before the final backup from which its successor is restored.
            unseal: Also change the mode of sealed shards, which otherwise stay sealed.

        Returns:
            The mode of each shard afterwards.

        Raises:
            AdminError: No target responded, the targets belong to different deployments, a shard did not confirm the
                change, or a sealed shard refused to become writable. In the last two cases, the message names the
                shards, and all others have the new mode.
        """

        async def send(_target: str, channel: grpc.aio.Channel) -> SetWriteModeResponse:
            request = SetWriteModeRequest(mode=mode, unseal=unseal)
            return await AdminStub(channel).SetWriteMode(request, metadata=self._metadata())

        targets = await self._verify_targets()
        async with AsyncExitStack() as stack:
            shards = (await self._try_targets(stack, targets, send, self._timeout_s)).shards
        sealed = [f"shard {number}" for number, shard in enumerate(shards) if shard.mode == "sealed"]
        if sealed and mode == "writable":
            raise AdminError(
                f"a final backup has sealed {', '.join(sealed)}. A successor that was restored from that backup may "
                "have accepted writes, which this deployment lacks. Next step: if you meant the successor, correct "
                "--target. Add --unseal only if there is no successor, or if you have stopped it permanently and it "
                "has accepted no writes"
            )
        if failures := [f"shard {number}: {shard.error}" for number, shard in enumerate(shards) if shard.error]:
            raise AdminError(
                f"{len(failures)} of {len(shards)} shards did not confirm the mode {mode}: {'; '.join(failures)}. "
                "Next step: start the members that are down, and repeat the command"
            )
        return [shard.mode for shard in shards]

    async def _verify_targets(self) -> list[str]:
        """Return the targets that respond. Raises AdminError unless they belong to exactly one deployment."""
        deployments = dict[str, str]()
        failures = list[str]()

        async def identify(target: str) -> None:
            try:
                deployments[target] = (await self._fetch_status(target, StatusRequest(members_only=True))).cluster
            except (grpc.aio.AioRpcError, OSError) as error:
                _raise_if_unauthorized(error)
                failures.append(f"{target}: {_describe_error(error)}")

        await asyncio.gather(*map(identify, self._targets))
        if not deployments:
            raise _unreachable_error(failures)
        if len(set(deployments.values())) > 1:
            found = ", ".join(f"{target}: {cluster or 'unknown'}" for target, cluster in sorted(deployments.items()))
            raise AdminError(
                f"the targets belong to different deployments ({found}); nothing was changed. Next step: stop the "
                "nodes of the deployment that you no longer use. If you restored a backup on several hosts, keep one "
                "of them, and start the others with --join and an empty data directory"
            )
        return list(deployments)

    @asynccontextmanager
    async def checkpoints(self) -> AsyncIterator[Checkpoints]:
        """Create a checkpoint of each shard on one of its members, as the source of a backup.

        The checkpoints are consistent and contain every write acknowledged before this call. Each node gets the
        client's timeout, but at least 60 seconds, to create one. With several shards, the client connects to the
        advertised gRPC address of a member of each, unless the target is a gateway, which relays the checkpoints.

        Yields:
            The checkpoints. Their files can be downloaded until the ``async with`` block ends.

        Raises:
            AdminError: No node of some shard could create a checkpoint.
        """
        async with AsyncExitStack() as stack:
            target, channel, topology = await self._try_targets(stack, self._targets, self._fetch_topology)
            shard_count = len(topology.shards) or topology.shard_count
            if shard_count <= 1:
                checkpoint = await self._first_checkpoint(stack, 0, self._targets)
                if checkpoint.manifest.shard_count > 1:
                    raise AdminError(
                        f"{checkpoint.manifest.node} is one of {checkpoint.manifest.shard_count} shards, but the first "
                        "target reports one. Next step: pass only nodes and gateways of one deployment to --target"
                    )
                yield Checkpoints(checkpoint.manifest.cluster, [checkpoint])
                return
            operations = _ShardOperations(
                target, AdminStub(channel), self._metadata, topology, partial(self._first_checkpoint, stack)
            )
            coordinator = CheckpointCoordinator(operations, shard_count, secrets.token_hex(8))
            yield Checkpoints(topology.deployment or topology.cluster, await coordinator.take_checkpoints())

    async def topology(self) -> TopologyResponse:
        """Ask for the deployment's IDs and shards.

        Returns:
            The answer of the first target that responds.

        Raises:
            AdminError: No target responded.
        """
        async with AsyncExitStack() as stack:
            _, _, topology = await self._try_targets(stack, self._targets, self._fetch_topology)
            return topology

    async def _fetch_topology(
        self, target: str, channel: grpc.aio.Channel
    ) -> tuple[str, grpc.aio.Channel, TopologyResponse]:
        watch = StreamsStub(channel).WatchTopology
        async for topology in watch(TopologyRequest(), timeout=STATUS_TIMEOUT_S, metadata=self._metadata()):
            return target, channel, topology
        raise OSError("the node is shutting down")

    async def _first_checkpoint(self, stack: AsyncExitStack, shard: int, targets: Sequence[str]) -> Checkpoint:
        """Return the checkpoint of the first target that creates one. ``stack`` closes its channel."""
        return await self._try_targets(stack, targets, partial(self._request_checkpoint, shard=shard))

    async def _request_checkpoint(self, target: str, channel: grpc.aio.Channel, shard: int) -> Checkpoint:
        """Request a checkpoint and wait for its manifest. Raises OSError if none arrives."""
        call = AdminStub(channel).Checkpoint(metadata=(*self._metadata(), ("ds-shard", str(shard))))
        timeout_s = max(self._timeout_s, CHECKPOINT_TIMEOUT_S)
        try:
            async with asyncio.timeout(timeout_s):
                first = await call.read()
        except TimeoutError:
            raise OSError(f"no checkpoint within {timeout_s:g} s") from None
        if not isinstance(first, CheckpointResponse):
            raise OSError("the node ended the call without a checkpoint")  # Treated like an unreachable node.
        return Checkpoint(target, first.manifest, call)

    async def change_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Change the membership or transfer leadership, and wait until the change is complete.

        While the cluster has no leader, the request is retried until the timeout. It is never retried after an
        ambiguous failure. A removal applies only to the member that has the name now, however late it arrives.

        Args:
            request: The change: ``join``, ``add``, ``promote``, ``remove``, ``update`` or ``transfer``. With
                several shards, it must name the ``shard``.

        Returns:
            The response, with the membership after the change.

        Raises:
            AdminError: The change was rejected, no target or no leader was available, or the outcome is unknown. The
                message says which.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._timeout_s
        if request.remove and not request.remove_instance_id:
            request = await self._bind_removal(request)
        while True:
            failures = []
            no_leader_message = None
            for target in self._targets:
                response = await self._send_change(target, request, max(deadline - loop.time(), MIN_CHANGE_TIMEOUT_S))
                if isinstance(response, str):
                    failures.append(f"{target}: {response}")
                elif response.result == MemberChangeResponse.NO_LEADER:
                    no_leader_message = response.message
                else:
                    return _check_change_result(response)
            if no_leader_message is None:
                raise _unreachable_error(failures)
            if loop.time() + RETRY_INTERVAL_S >= deadline:
                hint = "Next step: check with durable-streams admin status that a majority of the voters is reachable"
                raise AdminError(
                    f"timed out after {self._timeout_s:g} s; nothing was changed: {no_leader_message}. {hint}"
                )
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def diagnose(self) -> Diagnostics:
        """Collect diagnostics from the targets and from every node that they know of.

        This also works while the cluster has no leader.

        Returns:
            The diagnostic files of each node that responded, and the error for each address that did not.

        Raises:
            AdminError: No node responded.
        """
        diagnostics = Diagnostics({}, {})
        contacted = set[str]()
        pending = set(self._targets)
        # Stay below the overall timeout, so that a hung node is always reported as a failure.
        node_timeout_s = min(DIAGNOSE_TIMEOUT_S, self._timeout_s / 2)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                while pending:
                    contacted |= pending
                    # Query concurrently, so that a hung node does not delay the others.
                    discovered = await asyncio.gather(
                        *(self._diagnose_node(target, diagnostics, node_timeout_s) for target in sorted(pending))
                    )
                    pending = set(itertools.chain.from_iterable(discovered)) - contacted
        diagnostics.failures.update(dict.fromkeys(pending - contacted, f"not contacted within {self._timeout_s:g} s"))
        if not diagnostics.files:
            raise _unreachable_error([f"{target}: {reason}" for target, reason in sorted(diagnostics.failures.items())])
        return diagnostics

    async def wait_for_leader(self, shard: int | None = None) -> StatusResponse:
        """Wait until the cluster has a confirmed leader.

        Args:
            shard: The shard to wait for. By default, every shard must have a leader.

        Returns:
            The status; see :meth:`status`.

        Raises:
            AdminError: No target responded, or no leader was elected within the timeout.
        """
        try:
            async with asyncio.timeout(self._timeout_s):
                while True:
                    response = await self.status(shard=shard)
                    if all(each.leader_confirmed and each.leader for each in response.shards or [response]):
                        return response
                    await asyncio.sleep(RETRY_INTERVAL_S)
        except TimeoutError:
            hint = "Next step: check which members are reachable with durable-streams admin status"
            raise AdminError(f"no leader within {self._timeout_s:g} s. {hint}") from None

    async def _bind_removal(self, request: MemberChangeRequest) -> MemberChangeRequest:
        """Return a copy of a removal request with the current instance ID of its member."""
        status = await self.wait_for_leader(request.shard if request.HasField("shard") else None)
        if status.shards:
            return request  # The server rejects it, because it names no shard.
        for row in status.members:
            if row.member.node == request.remove:
                bound = MemberChangeRequest(remove_instance_id=row.member.instance_id)
                bound.MergeFrom(request)
                return bound
        raise AdminError("no member has this name. Next step: list the members with durable-streams admin status")

    async def _send_change(
        self, target: str, request: MemberChangeRequest, timeout_s: float
    ) -> MemberChangeResponse | str:
        """Send a change to one node. Return its response, or an error text if it is safe to try another node."""
        is_sent = False
        try:
            async with self._connect(target) as channel:
                is_sent = True
                return await AdminStub(channel).ChangeMembership(request, timeout=timeout_s, metadata=self._metadata())
        except grpc.aio.AioRpcError as error:
            _raise_if_unauthorized(error)
            _raise_if_invalid(error)
            if not decode_status(target, error, is_write=True).maybe_applied:
                return _describe_error(error)
            raise AdminError(f"outcome unknown: {target}: {_describe_error(error)}. {_CHECK_MEMBERS_HINT}") from error
        except OSError as error:
            assert not is_sent, "only connecting can raise OSError"
            return _describe_error(error)

    async def _try_targets[T](
        self,
        stack: AsyncExitStack,
        targets: Sequence[str],
        call: Callable[[str, grpc.aio.Channel], Awaitable[T]],
        timeout_s: float | None = None,
    ) -> T:
        """Return the result of ``call`` for the first target on which it succeeds. ``stack`` closes the channels."""
        failures = []
        try:
            async with asyncio.timeout(timeout_s):
                for target in targets:
                    try:
                        return await call(target, await stack.enter_async_context(self._connect(target)))
                    except (grpc.aio.AioRpcError, OSError) as error:
                        _raise_if_unauthorized(error)
                        failures.append(f"{target}: {_describe_error(error)}")
        except TimeoutError:
            failures.append(f"timed out after {timeout_s:g} s")
        raise _unreachable_error(failures)

    @asynccontextmanager
    async def _connect(self, target: str) -> AsyncIterator[grpc.aio.Channel]:
        """Open a channel. Probe the port first and raise OSError if it is closed, which gRPC is slow to detect."""
        if obstacle := find_grpc_obstacle():
            raise AdminError(f"{obstacle}. Next step: use the HTTP routes under /v1/admin/, or a separate program")
        prepare_grpc()
        host, _, port = target.rpartition(":")
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        except TimeoutError as error:
            raise OSError(f"no connection within {CONNECT_TIMEOUT_S:g} s") from error
        writer.close()
        # Ignore HTTP_PROXY and related variables, which are meant for external traffic.
        # The manifest of a checkpoint takes 80 bytes per object in the bucket, so it can exceed the default of 4 MiB.
        options = [
            ("grpc.enable_http_proxy", 0),
            ("grpc.max_receive_message_length", -1),
            ("grpc.primary_user_agent", USER_AGENT),
        ]
        if self._tls is not None:
            with contextlib.suppress(OSError):  # Keep the previous files while they are replaced.
                self._credentials = self._tls.for_grpc()
        with install_wakeup_drain():
            if self._credentials is None:
                new_channel = grpc.aio.insecure_channel(target, options=options)
            else:
                new_channel = grpc.aio.secure_channel(target, self._credentials, options=options)
        async with new_channel as channel:
            yield channel

    async def _diagnose_node(self, target: str, diagnostics: Diagnostics, timeout_s: float) -> Sequence[str]:
        """Add one node's diagnostics or its error to ``diagnostics``. Return the addresses of the other nodes."""
        name = target
        others = list[str]()
        try:
            async with asyncio.timeout(timeout_s), self._connect(target) as channel:
                try:
                    first = (
                        await StreamsStub(channel).WatchTopology(TopologyRequest(), metadata=self._metadata()).read()
                    )
                    if isinstance(first, TopologyResponse):
                        name, others = _describe_process(first)
                except grpc.aio.AioRpcError:
                    pass  # The node has not joined a cluster yet. Its diagnostics show what it is waiting for.
                response = await AdminStub(channel).Diagnose(DiagnoseRequest(), metadata=self._metadata())
                diagnostics.files[name] = dict(response.files)
        except TimeoutError:
            diagnostics.failures[target] = f"no response within {timeout_s:g} s"
        except (grpc.aio.AioRpcError, OSError) as error:
            diagnostics.failures[target] = _describe_error(error)
        return others


class _ShardOperations:
    """The ``ShardOperations`` of a backup. ``target`` forwards the holds; each checkpoint comes from its shard."""

    def __init__(
        self,
        target: str,
        stub: AdminAsyncStub,
        metadata: Callable[[], Any],
        topology: TopologyResponse,
        checkpoint: Callable[[int, Sequence[str]], Awaitable[Checkpoint]],
    ) -> None:
        self._target = target
        self._stub = stub
        self._metadata = metadata
        self._topology = topology
        self._checkpoint = checkpoint

    async def hold(self, shard: int, hold_id: str) -> int:
        request = HoldRequest(shard=shard, hold_id=hold_id)
        response = await _as_admin_error(self._stub.Hold(request, timeout=HOLD_TIMEOUT_S, metadata=self._metadata()))
        return response.since_ms

    async def release(self, shard: int, hold_id: str, since_ms: int | None) -> bool:
        request = ReleaseHoldRequest(shard=shard, hold_id=hold_id, since_ms=since_ms)
        response = await _as_admin_error(
            self._stub.ReleaseHold(request, timeout=HOLD_TIMEOUT_S, metadata=self._metadata())
        )
        return response.was_held

    async def checkpoint(self, shard: int) -> Checkpoint:
        if not self._topology.shards:  # A gateway chooses the member, and verifies its cluster.
            return await self._checkpoint(shard, [self._target])
        expected = self._topology.shards[shard]
        # Backups are incremental per member, so prefer the same one every time.
        members = sorted(expected.nodes, key=lambda node: (node.name != self._topology.node, node.name))
        if not members:
            raise AdminError(f"{self._topology.node} knows no gRPC address of this shard. {_RETRY_BACKUP_HINT}")
        checkpoint = await self._checkpoint(shard, [member.target for member in members])
        if checkpoint.manifest.cluster != expected.cluster:
            checkpoint.discard()
            raise AdminError(
                f"the checkpoint is from cluster {checkpoint.manifest.cluster}, not {expected.cluster}. Next step: "
                "check that each member advertises its own gRPC address"
            )
        return checkpoint

    async def discard(self, checkpoint: Checkpoint) -> None:
        checkpoint.discard()


async def _as_admin_error[T](call: Awaitable[T]) -> T:
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        _raise_if_unauthorized(error)
        raise AdminError(_describe_error(error)) from error


def _raise_if_unauthorized(error: Exception) -> None:
    """Raise AdminError if the node rejected the credentials. The other nodes would reject them too."""
    auth_codes = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)
    if isinstance(error, grpc.aio.AioRpcError) and error.code() in auth_codes:
        hint = "Next step: pass an admin token with --token; create one with durable-streams token mint --allow admin"
        raise AdminError(f"{error.details()}. {hint}") from None


def _raise_if_invalid(error: Exception) -> None:
    if isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.INVALID_ARGUMENT:
        raise AdminError(f"invalid request: {error.details()}") from error


def _describe_process(topology: TopologyResponse) -> tuple[str, list[str]]:
    """Return a unique name for the process that sent ``topology``, and the addresses of the other processes."""
    others = [node.target for node in topology.nodes if node.name != topology.node]
    others += [node.target for shard in topology.shards if shard.number != topology.shard for node in shard.nodes]
    return f"{topology.node}-shard-{topology.shard}" if topology.shards else topology.node, others


def _check_change_result(response: MemberChangeResponse) -> MemberChangeResponse:
    if response.result == MemberChangeResponse.DONE:
        return response
    if response.result == MemberChangeResponse.REJECTED:
        raise AdminError(response.message)
    raise AdminError(f"outcome unknown: {response.message}. {_CHECK_MEMBERS_HINT}")


def _unreachable_error(failures: Sequence[str]) -> AdminError:
    causes = "; ".join(failures)
    hint = find_advice(causes) or "Next step: pass the --grpc addresses of running nodes with --target HOST:PORT,..."
    return AdminError(f"no node is available: {causes}. {hint}")


def _describe_error(error: Exception) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        if error.code() is grpc.StatusCode.UNIMPLEMENTED:
            return "does not support this operation; it may be a gateway, an older version or a wrong address"
        return f"{error.code().name}: {error.details()}"
    return error.strerror or str(error) if isinstance(error, OSError) else str(error)
