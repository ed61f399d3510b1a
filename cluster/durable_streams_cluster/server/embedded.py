"""A node inside another program: ``async with EmbeddedNode("./data") as node``, with ``node.asgi`` mounted in its app.

This composition root has no HTTP, peer or ops listener, installs no signal handlers and does not configure logging.
Requests arrive through the program's own server (``http_api.mount``) and, optionally, over gRPC.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from types import TracebackType
from typing import Any, Self

from durable_streams_cluster.admin.service import AdminService
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked, Unavailable
from durable_streams_cluster.common.write_once import Deferred
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import BY_KEY, SETTINGS, Address, unknown_key
from durable_streams_cluster.grpc_api.server import SHUTDOWN_GRACE_S
from durable_streams_cluster.http_api.mount import MountedApp, MountedFrontend
from durable_streams_cluster.server import open_store
from durable_streams_cluster.server.readiness import Readiness
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.server.services import NodeServices, build_grpc_server, close_store
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.tracing import traces
from durable_streams_cluster.transport.broadcast import Broadcaster

log = logging.getLogger(__name__)

TAKEN = (
    *("node", "auth-file", "allow-unauthenticated", "traces"),
    *(setting.key for setting in SETTINGS if setting.group == "limits"),
)
"""Settings that an embedded node has; others are of listeners, of a cluster or of a process."""
NO_LISTENER = "127.0.0.1:0"
FAILURE_GRACE_S = 1.0
"""Time for live reads to end by themselves after a failure."""


class EmbeddedNode:
    """One node, alone in its cluster, in this process and on the event loop that enters it.

    ::

        node = EmbeddedNode("./data")
        app.mount("/streams", node.asgi)  # answers 503 until the node runs
        async with node:  # in the application's lifespan, say
            ...

    It can be entered again once it was left. Leaving it drains: live reads end with a control event, what is in flight
    is finished, the store is closed.
    """

    def __init__(
        self,
        data_dir: str | os.PathLike[str] | None,
        *,
        grpc: str | None = None,
        public_url: str | None = None,
        **settings: object,
    ) -> None:
        """A node that is not started yet.

        Args:
            data_dir: Where streams are stored, by one process at a time; None: in memory, and all is lost at the end.
            grpc: ``HOST:PORT`` to listen at for the client SDK and ``durable-streams admin``; port 0: any that is free.
                None: there is no such listener.
            public_url: What clients reach the mounted application by, if requests do not tell: scheme, host and path.
            settings: Limits, by their names in the configuration (``max_append_bytes="16MiB"``,
                ``sse_lifetime="30s"``), ``node`` (the name), ``auth_file`` where the program does not look itself at
                who asks, ``allow_unauthenticated`` for a ``grpc`` that other machines reach, and ``traces``, for
                writes to be spans below those of the program.

        Raises:
            ConfigError: a setting is unknown, or wrong.
        """
        given: dict[str, object] = {"public-url": public_url or "", "grpc": grpc or NO_LISTENER, **_keys(settings)}
        given |= {"in-memory": True} if data_dir is None else {"data-dir": os.fspath(data_dir)}
        given |= dict.fromkeys(("http", "peer", "ops"), NO_LISTENER)
        self._config = Config.of(given)
        self._listens = grpc is not None
        self._mount = MountedApp(self._config.limits)
        self._run: _Run | None = None
        self._entered = False
        self.failed = asyncio.Event()
        """Set when the node cannot go on (:attr:`failure` says why): requests get 503, and leaving it raises that. Each
        start has an event of its own."""

    @property
    def asgi(self) -> Callable[[Any, Any, Any], Awaitable[None]]:
        """The ASGI application, always the same one: 503 before the start, after the end and after a failure."""
        return self._mount

    @property
    def target(self) -> str | None:
        """``HOST:PORT`` of the listener for gRPC, what ``durable_streams_client.Client`` takes; None: there is none."""
        return self._run.target if self._run is not None else None

    @property
    def failure(self) -> BaseException | None:
        """What made the node that runs unable to go on."""
        return self._run.failure if self._run is not None else None

    def drain(self) -> None:
        """End live reads with a control event, and new ones after their first answer; other requests go on.

        For a server that waits for open responses before it ends the application, and so before this node is left.
        """
        if self._run is not None:
            self._run.drain()

    async def __aenter__(self) -> Self:
        """Start.

        Raises:
            DataDirLocked: another process, or another node of this one, has the data directory.
            ConfigError: the directory is of a cluster of several; the auth-file is wrong; or the address for gRPC
                cannot be had.
            StorageError: the store cannot be opened.
            RuntimeError: the node runs already.
        """
        if self._entered:
            raise RuntimeError("this node runs already")
        self._entered = True
        try:
            security = Security(self._config.auth_file, None, clock=SystemClock())
            config, stored, kv = await self._open()
            self.failed = asyncio.Event()
            run = self._run = _Run(
                config=config, security=security, stored=stored, kv=kv, mount=self._mount, failed=self.failed
            )
            try:
                await run.start(grpc=self._listens)
            except BaseException:
                await self._stop(run)
                raise
        except BaseException:
            self._entered = False
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Drain and stop, in bounded time.

        Raises:
            DiskHangs: the store could not be closed, and its threads hold the process: only ``os._exit`` ends it.
            StorageError: what made the node fail, unless something else is raised already.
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

    async def _open(self) -> tuple[Config, StoredIdentity, Kv]:
        config = self._config
        if config.in_memory:
            return config, open_store.volatile(config), MemoryKv()
        opens = asyncio.ensure_future(asyncio.to_thread(open_store.open_alone, config))
        try:
            opened = await asyncio.shield(opens)
        except DataDirLocked as locked:
            raise DataDirLocked(
                f"{locked}. An embedded node has its directory for itself. Next step: run one worker process; or one "
                "node beside them (durable-streams serve), which all workers use"
            ) from None
        except asyncio.CancelledError:
            # The thread goes on: what it opens must not stay open, or the next start finds the directory locked.
            await asyncio.wait({opens})
            if opens.exception() is None:
                await asyncio.to_thread(opens.result().kv.close)
            raise
        return opened.config, opened.stored, opened.kv

    async def _stop(self, run: "_Run") -> None:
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
        *,
        config: Config,
        security: Security,
        stored: StoredIdentity,
        kv: Kv,
        mount: MountedApp,
        failed: asyncio.Event,
    ) -> None:
        self._config = config
        self._security = security
        self._stored = stored
        self._kv = kv
        self._mount = mount
        self._failed = failed
        self._tasks: list[asyncio.Task[None]] = []
        self._services = Deferred[NodeServices[MountedFrontend]]()
        self._metrics = Metrics()
        self._readiness = Readiness({"cluster": lambda: (self._services.value is not None, stored.cluster)})
        self._broadcaster = Broadcaster(None)
        admin = AdminService(
            backend=self._services.map(lambda services: services.admin_backend),
            peers=None,
            standalone_reason="this node is part of another program, and stays alone",
            diagnostics={},
        )
        self._grpc = build_grpc_server(
            config=config,
            security=security,
            services=self._services,
            admin=admin,
            broadcaster=self._broadcaster,
            readiness=self._readiness,
            metrics=self._metrics,
            traces=traces(wanted=config.traces),
        )
        self.target: str | None = None

    @property
    def failure(self) -> BaseException | None:
        """The error that stopped the node, if any."""
        return self._services.value.driver.failure if self._services.value is not None else None

    async def start(self, *, grpc: bool) -> None:
        """Serve HTTP requests and, if ``grpc`` is true, gRPC calls."""
        if grpc:
            await self._grpc.start()
            self.target = str(Address(self._config.listen.grpc.host, self._grpc.port))
        services = NodeServices(
            config=self._config,
            kv=self._kv,
            stored=self._stored,
            authenticator=self._security.guard,
            peering=None,
            broadcaster=self._broadcaster,
            grpc_handlers=self._grpc.streams,
            client_address=self.target or "",
            create_frontend=lambda app: MountedFrontend(mount=self._mount, app=app, budget=app.budget),
            streams_url=lambda _: "",  # Only the embedding program knows where the application is mounted.
            readiness=self._readiness,
            clock=SystemClock(),
            metrics=self._metrics,
            on_fatal=self._on_fatal,
        )
        self._services.resolve(services)
        await services.start()
        self._tasks.append(asyncio.create_task(self._security.watch(), name="security"))

    def drain(self) -> None:
        """Report not ready and end live reads. Other requests continue."""
        self._readiness.draining = True
        if self._services.value is not None:
            self._services.value.app.drain()
        self._grpc.streams.drain()
        self._grpc.health.look()

    async def stop(self) -> None:
        """Drain, and close the listener and the store. Raises DiskHangs."""
        self.drain()
        try:
            if self._services.value is not None:
                await self._services.value.drain()
            await self._grpc.stop(SHUTDOWN_GRACE_S)
            await close_store(self._services.value, self._kv)
        finally:
            for task in self._tasks:
                task.cancel()

    def _on_fatal(self, failure: BaseException) -> None:
        self._failed.set()
        self._mount.refuse(Unavailable(f"the node of this program has failed: {failure}"))
        self.drain()
        self._tasks.append(asyncio.create_task(self._abort_requests(), name="abort"))

    async def _abort_requests(self) -> None:
        """End the requests that a failed store will never answer. Their clients see an unknown outcome."""
        await asyncio.sleep(FAILURE_GRACE_S)
        await self._mount.cut()
        await self._grpc.stop(SHUTDOWN_GRACE_S)


def _keys(settings: Mapping[str, object]) -> dict[str, object]:
    """Arguments by setting. Raises ConfigError."""
    found = {}
    for name, value in settings.items():
        key = name.replace("_", "-")
        if key not in BY_KEY:
            unknown_key(key, "EmbeddedNode", TAKEN)
        if key not in TAKEN:
            raise ConfigError(f"EmbeddedNode: {name} is of durable-streams serve; here are {', '.join(TAKEN)}")
        found[key] = os.fspath(value) if isinstance(value, os.PathLike) else value
    return found
