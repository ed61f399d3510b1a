"""The connector: retries, and the election of the active instance."""

import asyncio
import logging

import psycopg

from durable_streams_client._internal.tasks import race
from durable_streams_client.client import Client
from durable_streams_client.errors import DurableStreamError, PostgresSyncError, QuotaExceededError, RetentionGoneError
from durable_streams_client.postgres import preflight
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.encoding import JSON
from durable_streams_client.postgres.session import SyncSession
from durable_streams_client.postgres.source import Source
from durable_streams_client.postgres.status import SyncStatus, get_unix_time_s
from durable_streams_client.postgres.tasks import SessionInterruptedError

_MIN_RETRY_DELAY_S = 0.1
_MAX_RETRY_DELAY_S = 5.0
_TRANSIENT_ERRORS = (
    psycopg.OperationalError,
    # Concurrent DDL. If the problem persists, the next check of the catalog reports it.
    psycopg.errors.UndefinedColumn,
    psycopg.errors.UndefinedObject,
    psycopg.errors.UndefinedTable,
    RetentionGoneError,
    SessionInterruptedError,
)

log = logging.getLogger(__name__)


class PostgresConnector:
    """A connector that copies PostgreSQL tables to streams, and then appends their changes once each, in commit order.

    It creates the streams, a publication and a replication slot, and sets ``REPLICA IDENTITY FULL`` on the tables. Of
    several connectors with the same configuration, one is active and the others are standbys.
    """

    def __init__(self, client: Client, config: SyncConfig) -> None:
        """Create a connector. It connects when ``run`` is called.

        Args:
            client: The client of the cluster. It must be allowed to create, read and append to the main stream, the
                control stream (``STREAM/-/sync``) and the streams of the tables.
            config: The database, the tables and the streams.
        """
        self._client = client
        self._config = config
        self.status = SyncStatus()
        """The live progress and statistics."""

    async def run(self) -> None:
        """Sync until the task is cancelled, and retry through outages of PostgreSQL and the cluster.

        The slot remains after the connector stops, and retains WAL until a connector resumes or the slot is dropped.

        Raises:
            PreflightError: The server, the role or a new table is not ready. The message names the fix.
            PostgresSyncError: The active connector has another configuration or writes to another cluster, the
                control stream is not accessible, or PostgreSQL has rejected a statement.
            DurableStreamError: The cluster has rejected a request permanently, for example for a closed main stream.
        """
        delay_s = _MIN_RETRY_DELAY_S
        self.status.phase = "connecting"
        self.status.behind_since_s = get_unix_time_s()
        try:
            while True:
                try:
                    await self._run_session()
                except (psycopg.Error, DurableStreamError, SessionInterruptedError) as error:
                    if not _is_transient(error):
                        if isinstance(error, DurableStreamError):
                            raise
                        raise PostgresSyncError(f"PostgreSQL has rejected a statement: {error}") from None
                    self.status.last_error = " ".join(str(error).split())
                if self.status.phase in ("streaming", "standby"):
                    delay_s = _MIN_RETRY_DELAY_S
                self.status.phase = "connecting"
                self.status.behind_since_s = self.status.behind_since_s or get_unix_time_s()
                self.status.problems.clear()
                self.status.reconnects += 1
                fields = {"error": self.status.last_error, "delay_s": delay_s}
                log.warning("sync interrupted; reconnecting", extra={"fields": fields})
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, _MAX_RETRY_DELAY_S)
        finally:
            self.status.phase = "stopped"

    async def _run_session(self) -> None:
        """Become the active connector, and sync until something fails."""
        await preflight.check_server(self._config)
        async with Source.open(self._config, self.status) as source:
            await source.acquire_lock(self._client.stream(self._config.control_path, content_type=JSON))
            await race(SyncSession(self._client, self._config, source, self.status).run(), source.keep_lock())


def _is_transient(error: Exception) -> bool:
    if isinstance(error, QuotaExceededError):  # The slot retains the changes until an operator raises the quota.
        return True
    if isinstance(error, DurableStreamError) and (error.retryable or error.maybe_applied):
        return True
    return isinstance(error, _TRANSIENT_ERRORS)
