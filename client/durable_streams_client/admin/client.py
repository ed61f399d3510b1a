"""What operators ask of a cluster: how it is, and that it changes. Any node answers, at its ``--grpc`` address."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, NamedTuple

import grpc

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
"""How long one connection may take."""
STATUS_S = 10.0
"""How long one node may take to answer how the cluster is: it waits for the others for some three seconds."""
LOOK_S = 8.0
"""How long one node may take to say what is to be seen of it, at most."""
LEAST_S = 2.0
"""For how long a node is given to answer a change, even if less is left: what it does later is not known."""
AGAIN_S = 0.5
"""Between two rounds, while there is no leader."""
COPY_S = 60.0
"""A copy takes as long as it takes to write out what is in memory, and to find a leader."""
PIECE_S = 120.0
"""A node that gives nothing for so long has no disk any more, or no machine."""
OWNERS = 1000
"""Of whom one answer tells, if there are so many."""

_AGAIN = "Next step: do it again; what is stored of it is not stored twice"
_LOOK = "Next step: see what came of it with durable-streams admin members"


class AdminError(Exception):
    """It was refused, nobody could be reached, or what became of it is not known; the text says what to do next."""


class Diagnosis(NamedTuple):
    """What is to be seen of nodes."""

    parts: dict[str, Mapping[str, str]]
    """By node, texts by the name of a file."""
    failures: dict[str, str]
    """By address, why nothing is to be seen there."""


class Copied:
    """What a node gives to a backup."""

    def __init__(self, target: str, made: CheckpointManifest, call: Any) -> None:
        self.made = made
        self._target = target
        self._call = call

    async def pieces(self, wanted: Sequence[int]) -> AsyncIterator[bytes]:
        """The bytes of these of ``made.files``, one after the other; to be asked for once. Raises AdminError."""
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
            raise AdminError(f"{self._target} has ended the backup: {_words(error)}. {_AGAIN}") from error
        except TimeoutError:
            raise AdminError(f"{self._target} has given nothing for {PIECE_S:g} s. {_AGAIN}") from None
        if left:
            raise AdminError(f"{self._target} has ended the backup. {_AGAIN}")


class Admin:
    """Asks the nodes of a cluster, one after the other until one answers."""

    def __init__(
        self, targets: Sequence[str], timeout_s: float, token: Token | None = None, tls: Tls | None = None
    ) -> None:
        """Nobody is asked yet.

        Args:
            targets: ``HOST:PORT`` of listeners for clients.
            timeout_s: Bounds each call of a method.
            token: Who this is, if the nodes ask.
            tls: Whom to believe, and what to show; None: not encrypted.
        """
        assert targets
        self._metadata = metadata_of(token)
        self._credentials = tls.for_grpc() if tls is not None else None
        self._targets = targets
        self._timeout_s = timeout_s

    async def status(self, *, members_only: bool = False) -> StatusResponse:
        """Who belongs to the cluster and, unless ``members_only``, how they are.

        A node that hears from no leader may have been removed, or be cut off: it is believed when no other one knows
        better. Raises AdminError.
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
            failures.append(f"nobody else was asked within {self._timeout_s:g} s")
        if outdated is not None:
            return outdated
        raise _unreachable(failures)

    async def usage(self) -> list[OwnerUsage]:
        """What owners of streams keep, as one node knows it: the most bytes first. Raises AdminError."""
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
            failures.append(f"not all was told within {self._timeout_s:g} s")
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
        """All that one node stores, as of a moment after this call: what a backup is made from. Raises AdminError."""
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
        """Raises OSError: it does not answer."""
        call, wait_s = AdminStub(channel).Checkpoint(metadata=self._metadata()), max(self._timeout_s, COPY_S)
        try:
            async with asyncio.timeout(wait_s):
                first = await call.read()
        except TimeoutError:
            raise OSError(f"no copy within {wait_s:g} s") from None
        if not isinstance(first, CheckpointResponse):
            raise OSError("it ended the call")  # as one that does not answer
        return Copied(target, first.manifest, call)

    async def change(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Change the membership, or who leads; return once that is done. While there is no leader, it is asked again.

        Raises:
            AdminError: it was not done, or that is not known; the text says which.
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
                step = "Next step: see who answers with durable-streams admin status; a majority of the voters must"
                raise AdminError(f"nothing was done within {self._timeout_s:g} s: {leaderless}. {step}")
            await asyncio.sleep(AGAIN_S)

    async def diagnose(self) -> "Diagnosis":
        """Return what is to be seen of every node that can be found, also without a leader. Raises AdminError: none."""
        found, asked = Diagnosis({}, {}), set[str]()
        waiting = set(self._targets)
        # Who hangs is told of, too, however short the time is.
        each_s = min(LOOK_S, self._timeout_s / 2)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                while waiting:
                    asked |= waiting
                    # All at once: one that hangs must not hide the others.
                    told = await asyncio.gather(*(self._look_at(target, found, each_s) for target in sorted(waiting)))
                    waiting = set(itertools.chain.from_iterable(told)) - asked
        found.failures.update(dict.fromkeys(waiting - asked, f"not asked within {self._timeout_s:g} s"))
        if not found.parts:
            raise _unreachable([f"{target}: {why}" for target, why in sorted(found.failures.items())])
        return found

    async def leader(self) -> StatusResponse:
        """Return the status as soon as there is a leader that others follow. Raises AdminError."""
        try:
            async with asyncio.timeout(self._timeout_s):
                while True:
                    reply = await self.status()
                    if reply.leader_confirmed and reply.leader:
                        return reply
                    await asyncio.sleep(AGAIN_S)
        except TimeoutError:
            step = "Next step: see who answers with durable-streams admin status"
            raise AdminError(f"nobody leads within {self._timeout_s:g} s. {step}") from None

    async def _ask(self, target: str, request: MemberChangeRequest, timeout_s: float) -> MemberChangeResponse | str:
        """The answer of one node; or why it was not asked."""
        asked = False
        try:
            async with self._reach(target) as channel:
                asked = True
                return await AdminStub(channel).ChangeMembership(request, timeout=timeout_s, metadata=self._metadata())
        except grpc.aio.AioRpcError as error:
            _check_welcome(error)
            if error.code() is grpc.StatusCode.INVALID_ARGUMENT:
                raise AdminError(f"nothing was done: {error.details()}") from error
            if error.code() in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.RESOURCE_EXHAUSTED):
                return _words(error)
            raise AdminError(f"it may or may not be done: {target}: {_words(error)}. {_LOOK}") from error
        except OSError as error:
            assert not asked, "only connecting raises it"
            return _words(error)

    @asynccontextmanager
    async def _reach(self, target: str) -> AsyncIterator[grpc.aio.Channel]:
        """A channel to somebody who listens. Raises OSError when nobody does, which gRPC would find out late."""
        host, _, port = target.rpartition(":")
        try:
            async with asyncio.timeout(CONNECT_S):
                _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        except TimeoutError as error:
            raise OSError(f"no connection within {CONNECT_S:g} s") from error
        writer.close()
        # HTTP_PROXY and its like are for the world outside.
        options = [("grpc.enable_http_proxy", 0)]
        if self._credentials is None:
            made = grpc.aio.insecure_channel(target, options=options)
        else:
            made = grpc.aio.secure_channel(target, self._credentials, options=options)
        async with made as channel:
            yield channel

    async def _look_at(self, target: str, found: Diagnosis, timeout_s: float) -> Sequence[str]:
        """Ask one node, in bounded time, and note it under its name; return where it says that others are."""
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
                    pass  # Of no cluster yet: it tells what it waits for.
                reply = await AdminStub(channel).Diagnose(DiagnoseRequest(), metadata=self._metadata())
                found.parts[name] = dict(reply.files)
        except TimeoutError:
            found.failures[target] = f"no answer within {timeout_s:g} s"
        except (grpc.aio.AioRpcError, OSError) as error:
            found.failures[target] = _words(error)
        return others


def _check_welcome(error: Exception) -> None:
    """Raise AdminError if a node refuses who asks: the others would, too."""
    refusals = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)
    if isinstance(error, grpc.aio.AioRpcError) and error.code() in refusals:
        step = "Next step: give one with --token, as durable-streams token mint --allow admin makes it"
        raise AdminError(f"{error.details()}. {step}") from None


def _done(reply: MemberChangeResponse) -> MemberChangeResponse:
    if reply.result == MemberChangeResponse.DONE:
        return reply
    if reply.result == MemberChangeResponse.REJECTED:
        raise AdminError(reply.message)
    raise AdminError(f"it may or may not be done: {reply.message}. {_LOOK}")


def _unreachable(failures: Sequence[str]) -> AdminError:
    step = "Next step: name nodes that run, by their --grpc addresses, with --target HOST:PORT,..."
    return AdminError(f"no node answers: {'; '.join(failures)}. {step}")


def _words(error: Exception) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name}: {error.details()}"
    return error.strerror or str(error) if isinstance(error, OSError) else str(error)
