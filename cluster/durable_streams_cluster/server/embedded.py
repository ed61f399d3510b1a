"""A node inside another program: ``async with EmbeddedNode("./data") as node``, with ``node.asgi`` mounted in its app.

This composition root has no HTTP, peer or ops listener, installs no signal handlers and does not configure logging.
Requests arrive through the program's own server (``http_api.mount``), from ``node.client()`` and, optionally,
over gRPC.

Log records carry their details in a ``fields`` attribute, which the standard formatter omits. To show them, set
``telemetry.logs.TextFormatter`` or ``JsonFormatter`` on the handler of the ``durable_streams_cluster`` logger.
"""

import asyncio
import os
from collections.abc import Mapping
from types import TracebackType
from typing import Self

from durable_streams_client import Client, sync
from durable_streams_client.transport.grpc.process import prepare_grpc
from durable_streams_client.types import AsgiApp, Token
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked, Unavailable
from durable_streams_cluster.common.threads import run_store_call
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import Address, reject_unknown_key
from durable_streams_cluster.grpc_api.server import SHUTDOWN_GRACE_S
from durable_streams_cluster.http_api.mount import MountedApp, MountedFrontend
from durable_streams_cluster.server import open_store
from durable_streams_cluster.server.core import NodeCore
from durable_streams_cluster.server.environment import Environment
from durable_streams_cluster.server.open_store import NodeStorage
from durable_streams_cluster.server.readiness import Readiness
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.server.services import NodeServices, close_store
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_cluster.telemetry.tracing import create_span_factory
from durable_streams_common.home import expand_home

SUPPORTED_SETTINGS = (
    *("node", "auth-file", "allow-unauthenticated", "cors-origins", "check-host", "console", "traces"),
    *("bucket", "pack-after", "erase-within"),
    *(setting.key for setting in Config.settings().values() if setting.group == "limits"),
)
"""The settings that an embedded node accepts. The others configure listeners, a cluster or a process."""
NO_LISTENER = "127.0.0.1:0"
FAILURE_GRACE_S = 1.0
"""Time for live reads to end by themselves after a failure."""


class EmbeddedNode:
    """A single-node cluster that runs in this process, on the event loop that enters it.

    ::

        node = EmbeddedNode("./data")
        app.mount("/streams", node.asgi)  # Responds with 503 until the node is running.
        async with node:  # For example, in the application's lifespan.
            ...

    Leaving the context drains the node: live reads end with a control event, requests in flight finish, and the store
    is closed. The node can then be entered again.
    """

    def __init__(
        self,
        data_dir: str | os.PathLike[str] | None,
        *,
        grpc: str | None = None,
        public_url: str | None = None,
        **settings: object,
    ) -> None:
        """Configure a node without starting it.

        Args:
            data_dir: The data directory, which only one process may use at a time. If None, streams are kept in memory
                and lost when the node stops.
            grpc: The ``HOST:PORT`` to listen on for other processes and ``durable-streams admin``. Port 0 selects a
                free port. If None, there is no gRPC listener.
            public_url: The URL (scheme, host and path) at which clients reach the mounted application. Set it if the
                URL cannot be derived from requests.
            settings: Any limit, by its configuration name (``max_append_bytes="16MiB"``, ``sse_lifetime="30s"``). Also
                ``node`` (the node name), ``auth_file`` (if the application does not authenticate requests itself),
                ``allow_unauthenticated`` (for a ``grpc`` address that other machines can reach), ``cors_origins`` (the
                only websites that may call the mounted application, also with credentials), ``check_host`` (to reject
                unknown host names from all clients, not only browsers), ``console`` (False to omit the web console),
                ``traces`` (to record writes as child spans of the application's spans), and ``bucket``, ``pack_after``
                and ``erase_within``.

        Raises:
            ConfigError: A setting is unknown or invalid.
        """
        values: dict[str, object] = {
            "public-url": public_url or "",
            "grpc": grpc or NO_LISTENER,
            **_to_setting_keys(settings),
        }
        values |= {"in-memory": True} if data_dir is None else {"data-dir": os.fspath(data_dir)}
        values |= dict.fromkeys(("http", "peer", "ops"), NO_LISTENER)
        config = self._config = Config.from_arguments(values, expand_home)
        self._has_grpc_listener = grpc is not None
        self._mount = MountedApp(
            config.limits,
            config.origins,
            hosts=config.allowed_hosts,
            always_checks_host=config.always_checks_host,
        )
        self._run: _Run | None = None
        self._entered = False
        self.failed = asyncio.Event()
        """Set when the node fails; :attr:`failure` holds the error.

        Requests then get 503, and leaving the context raises the error. Each start creates a new event.
        """

    @property
    def asgi(self) -> AsgiApp:
        """The ASGI application. It is the same object across restarts, and responds 503 unless the node is running."""
        return self._mount

    @property
    def target(self) -> str | None:
        """The ``HOST:PORT`` of the gRPC listener, for ``durable_streams_client.Client``. None if not listening."""
        return self._run.target if self._run is not None else None

    @property
    def failure(self) -> BaseException | None:
        """The error that made the running node fail, or None."""
        return self._run.failure if self._run is not None else None

    def client(self, *, token: Token | None = None, timeout_s: float = 30.0) -> Client:
        """Create an SDK client that calls this node in process, without a listener.

        The client uses the HTTP API, but bypasses the application's middleware. It stays valid across restarts. While
        the node is not running, its calls retry and then raise ``UnavailableError``.

        Args:
            token: A bearer token, or a function that returns one. Needed only with ``auth_file``.
            timeout_s: How long each call retries by default, in seconds.

        Returns:
            A new client, which the caller closes.
        """
        return Client(self._mount.serve_from_any_loop, token=token, timeout_s=timeout_s)

    def sync_client(self, *, token: Token | None = None, timeout_s: float = 30.0) -> sync.Client:
        """Create a blocking SDK client that calls this node in process, like :meth:`client`.

        Use it only in other threads. A call on the node's event loop blocks the node until the call times out.

        Args:
            token: A bearer token, or a function that returns one. Needed only with ``auth_file``.
            timeout_s: How long each call retries by default, in seconds.

        Returns:
            A new client, which the caller closes.
        """
        return sync.Client(self._mount.serve_from_any_loop, token=token, timeout_s=timeout_s)

    def drain(self) -> None:
        """End live reads with a control event, and end new ones after their first response. Other requests continue.

        Some ASGI servers wait for open responses to end before they shut down the application, so live reads would
        delay this node's shutdown. With such a server, call this method when shutdown begins.
        """
        if self._run is not None:
            self._run.drain()

    async def __aenter__(self) -> Self:
        """Start the node.

        Raises:
            DataDirLocked: Another process, or another node in this process, is using the data directory.
            ConfigError: The directory belongs to a multi-node cluster, the auth file is invalid, or the gRPC address is
                unavailable.
            StorageError: The store cannot be opened.
            RuntimeError: The node is already running.
        """
        if self._entered:
            raise RuntimeError("this node is already running")
        self._entered = True
        try:
            metrics = Metrics()
            security = Security(self._config.auth_file, None, clock=SystemClock(), supervisor=Supervisor(metrics))
            storage = await self._open()
            self.failed = asyncio.Event()
            run = self._run = _Run(storage, security=security, metrics=metrics, mount=self._mount, failed=self.failed)
            try:
                await run.start(grpc=self._has_grpc_listener)
            except BaseException:
                await self._stop(run)
                raise
        except BaseException:
            self._entered = False
            raise
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Drain and stop the node, in bounded time.

        Raises:
            DiskUnresponsive: The store could not be closed. Its threads keep the process alive, so only ``os._exit``
                ends it.
            StorageError: The error that made the node fail, unless another exception is already propagating.
        """
        run = self._run
        if run is None:
            raise RuntimeError("this node is not running")
        try:
            await self._stop(run)
        finally:
            self._entered = False
        if run.failure is not None and error is None:
            raise run.failure

    async def _open(self) -> NodeStorage[Kv]:
        if self._config.in_memory:
            return open_store.open_in_memory(self._config)
        opening = asyncio.ensure_future(run_store_call(open_store.open_single_node, self._config))
        try:
            return await asyncio.shield(opening)
        except DataDirLocked as locked:
            raise DataDirLocked(
                f"{locked}. An embedded node needs exclusive use of its data directory. Next step: run a single worker "
                "process, or run a separate node (durable-streams serve) that all workers use"
            ) from None
        except asyncio.CancelledError:
            # The thread keeps running. Close the store that it opens, or the next start finds the directory locked.
            await asyncio.wait({opening})
            if opening.exception() is None:
                await run_store_call(opening.result().kv.close)
            raise

    async def _stop(self, run: _Run) -> None:
        stopping = asyncio.ensure_future(run.stop())
        try:
            await asyncio.shield(stopping)
        except asyncio.CancelledError:
            await asyncio.wait({stopping})
            raise
        finally:
            self._run = None


class _Run:
    """One run of an embedded node, from start to stop."""

    def __init__(
        self,
        storage: NodeStorage[Kv],
        *,
        security: Security,
        metrics: Metrics,
        mount: MountedApp,
        failed: asyncio.Event,
    ) -> None:
        config = self._config = storage.config
        self._storage = storage
        self._security = security
        self._mount = mount
        self._failed = failed
        self._tasks: list[asyncio.Task[None]] = []
        self._services: NodeServices[MountedFrontend] | None = None
        self._metrics = metrics
        self._core = NodeCore(
            config=config,
            environment=Environment(),
            authenticator=security.authenticator,
            metrics=metrics,
            readiness=Readiness({"cluster": lambda: (self._services is not None, storage.stored_identity.cluster)}),
            span_factory=create_span_factory(enabled=config.traces),
            standalone_reason="an embedded node cannot have peers",
        )
        self._grpc = self._core.build_grpc_server(security.client_certificates)
        self.target: str | None = None

    @property
    def failure(self) -> BaseException | None:
        """The error that stopped the node, if any."""
        return self._services.driver.failure if self._services is not None else None

    async def start(self, *, grpc: bool) -> None:
        """Serve HTTP requests and, if ``grpc`` is true, gRPC calls."""
        if grpc:
            prepare_grpc()
            await self._grpc.start()
            self.target = str(Address(self._config.listen.grpc.host, self._grpc.port))
        services = self._services = NodeServices(
            core=self._core,
            config=self._config,
            kv=self._storage.kv,
            stored_identity=self._storage.stored_identity,
            peering=None,
            client_address=self.target or "",
            http_extensions=[],
            create_frontend=lambda app: MountedFrontend(
                mount=self._mount, app=app, budget=app.budget, metrics=self._metrics
            ),
            streams_url=lambda _: "",  # Only the embedding program knows where the application is mounted.
            on_fatal=self._on_fatal,
        )
        await services.start()
        self._tasks.append(asyncio.create_task(self._security.watch(Supervisor(self._metrics)), name="security"))

    def drain(self) -> None:
        """Report not ready and end live reads. Other requests continue."""
        self._core.readiness.draining = True
        if self._services is not None:
            self._services.app.drain()
        self._grpc.streams.drain()
        self._grpc.health.poll()

    async def stop(self) -> None:
        """Drain, and close the listener and the store. Raises DiskUnresponsive."""
        self.drain()
        try:
            if self._services is not None:
                await self._services.drain()
            await self._grpc.stop(SHUTDOWN_GRACE_S)
            await close_store(self._services, self._storage.kv)
        finally:
            for task in self._tasks:
                task.cancel()

    def _on_fatal(self, failure: BaseException) -> None:
        self._failed.set()
        self._mount.reject(Unavailable(f"the embedded node has failed: {failure}"))
        self.drain()
        self._tasks.append(asyncio.create_task(self._abort_requests(), name="abort"))

    async def _abort_requests(self) -> None:
        """End the requests that a failed store will never answer. Their clients see an unknown outcome."""
        await asyncio.sleep(FAILURE_GRACE_S)
        await self._mount.cancel_requests()
        await self._grpc.stop(SHUTDOWN_GRACE_S)


def _to_setting_keys(settings: Mapping[str, object]) -> dict[str, object]:
    """Convert keyword arguments to setting keys. Raises ConfigError for an unknown or unsupported setting."""
    values = {}
    for name, value in settings.items():
        key = name.replace("_", "-")
        if key not in Config.settings():
            reject_unknown_key(key, "EmbeddedNode", SUPPORTED_SETTINGS)
        if key not in SUPPORTED_SETTINGS:
            supported = ", ".join(SUPPORTED_SETTINGS)
            raise ConfigError(
                f"EmbeddedNode: {name} applies only to durable-streams serve; supported settings: {supported}"
            )
        values[key] = os.fspath(value) if isinstance(value, os.PathLike) else value
    return values
