"""The connector's public class."""

from durable_streams_client.client import Client
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.status import SyncStatus


class PostgresConnector:
    """A connector that copies PostgreSQL tables to a stream and then follows their changes."""

    def __init__(self, client: Client, config: SyncConfig) -> None:
        self._client, self._config = client, config
        self.status = SyncStatus()
        """The live progress and statistics."""

    async def run(self) -> None:
        """Sync until the task is cancelled."""
        raise NotImplementedError
