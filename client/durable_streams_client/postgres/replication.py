"""The replication loop, which receives the slot's messages and advances the slot."""

import asyncio
import contextlib
import struct
from collections import deque
from datetime import UTC, datetime
from typing import NamedTuple

import psycopg
from msgspec.structs import replace
from psycopg import sql

from durable_streams_client._internal.tasks import race
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.connection import CopyChannel, connect_for_replication, disable_conversion
from durable_streams_client.postgres.control import ControlStream
from durable_streams_client.postgres.pgoutput import (
    Begin,
    Commit,
    Delete,
    Insert,
    Relation,
    Truncate,
    Update,
    parse_message,
)
from durable_streams_client.postgres.position import format_lsn
from durable_streams_client.postgres.source import Source
from durable_streams_client.postgres.status import SyncStatus, get_unix_time_s
from durable_streams_client.postgres.tasks import SessionInterruptedError
from durable_streams_client.postgres.transactions import TransactionAssembler
from durable_streams_client.postgres.writer import StreamWriter

# The messages are specified in the chapter "Streaming Replication Protocol" of the PostgreSQL manual.
_KEEPALIVE = ord("k")
_XLOG_HEADER_BYTES = 25
_unpack_keepalive = struct.Struct("!xQ8x?").unpack
_pack_status = struct.Struct("!cQQQq?").pack
_POSTGRES_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)

_OUTAGES = ("08", "40", "53", "55", "57", "58")
"""The classes of SQLSTATE codes that describe the state of the server, and not the change that it is decoding."""
_ACKNOWLEDGE_INTERVAL_S = 0.1
_CATCH_UP_POLL_INTERVAL_S = 0.005
_MAX_START_DELAY_S = 1.0


class _WalSample(NamedTuple):
    """The end of the WAL, and the Unix time at which it was polled."""

    lsn: int
    time_s: float


class _LagTracker:
    """The source of ``SyncStatus.behind_since_s``, which is the time of the oldest work that is not acknowledged."""

    def __init__(self, status: SyncStatus) -> None:
        self._status = status
        self._first_commit_time_s: float | None = None
        """The commit time of the first transaction that has begun since the last ``update``."""
        self._samples: deque[_WalSample] = deque()
        """The polled ends of the WAL that are not acknowledged, oldest first."""

    def record_transaction(self, commit_time_s: float) -> None:
        if self._first_commit_time_s is None:
            self._first_commit_time_s = commit_time_s

    def record_wal_end(self, lsn: int) -> None:
        self._status.server_lsn = lsn
        self._samples.append(_WalSample(lsn, get_unix_time_s()))
        if self._status.behind_since_s is None:
            self._status.behind_since_s = self._samples[0].time_s

    def update(self) -> None:
        """Forget the work that is acknowledged, and publish the time of the oldest remaining work."""
        while self._samples and self._samples[0].lsn <= self._status.acknowledged_lsn:
            self._samples.popleft()
        times_s = []
        if self._first_commit_time_s is not None:
            times_s.append(self._first_commit_time_s)
        if self._samples:
            times_s.append(self._samples[0].time_s)
        self._status.behind_since_s = min(times_s, default=None)
        self._first_commit_time_s = None


class Replicator:
    """The replication of one session, which starts at the checkpoint in the control stream.

    Attributes:
        may_start: Set to start replication. It otherwise waits for a second, so that readers of a small database get
            the existing rows before any change.
    """

    def __init__(
        self,
        config: SyncConfig,
        source: Source,
        control: ControlStream,
        assembler: TransactionAssembler,
        writer: StreamWriter,
        status: SyncStatus,
        wal_lsn: int,
    ) -> None:
        """Create the replicator. ``wal_lsn`` is the end of the WAL at the start of the session."""
        assert control.checkpoint is not None
        self._config = config
        self._source = source
        self._control = control
        self._assembler = assembler
        self._writer = writer
        self._status = status
        self._start_wal_lsn = wal_lsn
        self._lag = _LagTracker(status)
        self.may_start = asyncio.Event()
        self._channel: CopyChannel | None = None
        self._received_lsn = control.checkpoint.lsn
        """The writer has got every transaction that committed before this position."""
        self._transaction_count = 0
        """The number of transactions since the start of the last acknowledgement."""

    async def run(self) -> None:
        """Replicate until the session ends."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_MAX_START_DELAY_S):
                await self.may_start.wait()
        command = _build_start_command(self._config.slot_name, self._received_lsn)
        async with connect_for_replication(self._config) as connection:
            codec = await disable_conversion(connection)
            channel = CopyChannel(connection)
            await channel.start(command)
            self._channel = channel
            try:
                await race(self._receive(channel, codec), self._send_heartbeats(), self._acknowledge_continuously())
            except psycopg.Error as error:
                if _is_decoding_failure(error):
                    await self._abandon_slot(error)
                raise
            finally:
                self._channel = None
                self._assembler.close()

    async def catch_up(self, *, includes_unflushed: bool = False) -> None:
        """Wait until the writer has got every flushed transaction, and optionally the asynchronous commits too."""
        if includes_unflushed:
            await self._source.flush_wal()
        lsn = await self._source.read_wal_lsn()
        while self._received_lsn < lsn:
            self.may_start.set()
            self._send_status(wants_reply=True)
            await asyncio.sleep(_CATCH_UP_POLL_INTERVAL_S)

    async def acknowledge(self) -> None:
        """Wait until the received transactions are in the streams, and advance the checkpoint in memory."""
        lsn = self._received_lsn
        transaction_count = self._transaction_count
        self._transaction_count = 0
        await self._writer.drain()
        self._advance_checkpoint(lsn)
        self._status.transactions += transaction_count

    async def confirm(self) -> None:
        """Store the checkpoint, let the slot advance to it, and sample the end of the WAL for the lag."""
        wal_lsn = await self._source.read_wal_lsn()
        self._lag.record_wal_end(wal_lsn)
        assert self._control.checkpoint is not None
        lsn = self._control.checkpoint.lsn
        await self._control.save()
        self._send_status(flushed_lsn=lsn)

    def _advance_checkpoint(self, lsn: int) -> None:
        checkpoint = self._control.checkpoint
        assert checkpoint is not None
        if lsn < checkpoint.lsn:
            return
        min_epoch = checkpoint.min_epoch
        if lsn >= self._start_wal_lsn:
            # All genuine positions of earlier sessions precede the end of the WAL at the start of this one.
            min_epoch = self._control.epoch
        self._control.set_checkpoint(replace(checkpoint, lsn=lsn, min_epoch=min_epoch))
        self._status.acknowledged_lsn = lsn

    async def _abandon_slot(self, error: psycopg.Error) -> None:
        """Make the next session replace the slot, which would fail on the same change forever, such as in a filter."""
        assert self._control.checkpoint is not None
        self._control.set_checkpoint(replace(self._control.checkpoint, source=""))
        await self._control.save()
        raise SessionInterruptedError(
            f"PostgreSQL cannot decode a change, so a snapshot replaces the changes in the slot; check that the row "
            f"filters cannot fail on any value: {error.diag.message_primary}"
        ) from None

    async def _acknowledge_continuously(self) -> None:
        while True:
            self._lag.update()
            await self.acknowledge()
            await asyncio.sleep(_ACKNOWLEDGE_INTERVAL_S)

    async def _send_heartbeats(self) -> None:
        """Keep the WAL sender from timing out under backpressure, and ask how far it has decoded."""
        while True:
            self._send_status(wants_reply=True)
            await asyncio.sleep(self._source.poll_interval_s)

    def _send_status(self, *, flushed_lsn: int = 0, wants_reply: bool = False) -> None:
        """Report the received position, and the flush position if one is given.

        The last message never has a flush position, so that PostgreSQL cannot use the connector as a synchronous
        standby.
        """
        if self._channel is None:
            return
        now_us = round((datetime.now(UTC) - _POSTGRES_EPOCH).total_seconds() * 1e6)
        if flushed_lsn:
            self._channel.send(_pack_status(b"r", self._received_lsn, flushed_lsn, flushed_lsn, now_us, wants_reply))
        self._channel.send(_pack_status(b"r", self._received_lsn, 0, 0, now_us, wants_reply))

    async def _receive(self, channel: CopyChannel, codec: str) -> None:
        while frames := await channel.read():
            for frame in frames:
                if frame[0] == _KEEPALIVE:
                    self._handle_keepalive(frame)
                else:
                    await self._handle_message(frame[_XLOG_HEADER_BYTES:], codec)
        raise psycopg.OperationalError("the server has ended replication")

    def _handle_keepalive(self, frame: bytes) -> None:
        sent_lsn, wants_reply = _unpack_keepalive(frame)
        if not self._assembler.is_in_transaction:
            self._received_lsn = max(self._received_lsn, sent_lsn)
        if wants_reply:
            self._send_status()

    async def _handle_message(self, payload: bytes, codec: str) -> None:
        message = parse_message(payload, codec)
        if isinstance(message, (Update, Insert, Delete)):
            await self._assembler.add_change(message)
        elif isinstance(message, Begin):
            self._assembler.begin(message)
            self._lag.record_transaction(message.commit_time_s)
        elif isinstance(message, Commit):
            await self._assembler.commit()
            self._transaction_count += 1
            self._received_lsn = message.end_lsn
        elif isinstance(message, Relation):
            self._assembler.define(message)
        elif isinstance(message, Truncate):
            await self._assembler.add_truncate(message)


def _build_start_command(slot_name: str, lsn: int) -> sql.Composed:
    """Return the command that starts replication. The publication has the same name as the slot."""
    template = sql.SQL("START_REPLICATION SLOT {slot} LOGICAL {lsn} (proto_version '1', publication_names {names})")
    return template.format(slot=sql.Identifier(slot_name), lsn=sql.SQL(format_lsn(lsn)), names=slot_name)


def _is_decoding_failure(error: psycopg.Error) -> bool:
    """Return whether PostgreSQL has failed on a change in the slot, and would fail on it again."""
    context = error.diag.context or ""
    sqlstate = error.sqlstate or ""
    return "output plugin" in context and not sqlstate.startswith(_OUTAGES)
