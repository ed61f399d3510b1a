"""A node and optionally a gateway behind several proxies, and the faults that a test can inject."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from durable_streams_client import Client, DurableStreamError
from tests.e2e.grpc_proxies.proxies import SPARE_HOST, Edits, Proxy
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, Server


class Deployment:
    """The processes of one test. The methods that inject a fault block until the servers are running again."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack, *, has_gateway: bool) -> None:
        self._folder = folder
        self._stack = stack
        self._proxies: list[Proxy] = []
        node = self._start(Server(folder / "node"))
        self.node_target = f"{LOOPBACK}:{node.ports['grpc']}"
        self._backend = node
        if has_gateway:
            gateway = GatewayServer(folder / "gateway", [self.node_target])
            gateway.arguments = ["--grpc", f"{LOOPBACK}:{gateway.ports['grpc']}"]
            self._backend = self._start(gateway)

    def _start(self, server: Server) -> Server:
        server.start()
        self._stack.callback(server.kill)
        return server

    async def add_proxy(self, name: str, kind: type[Proxy], edits: Edits) -> str:
        """Start a proxy, wait until it forwards calls, and return its address."""
        proxy = kind(self._folder / name, self._backend, edits)
        self._proxies.append(proxy)
        self._stack.callback(proxy.stop)
        await asyncio.to_thread(proxy.start)
        # Traefik listens before it has loaded its routes. To a new client, that looks like a wrong address.
        async with asyncio.timeout(READY_TIMEOUT_S), Client(proxy.target) as client:
            while True:
                with contextlib.suppress(DurableStreamError):
                    await client.subscriptions()
                    return proxy.target
                await asyncio.sleep(0.1)

    def crash_backend(self) -> None:
        self._backend.kill()
        self._backend.start()

    def restart_backend(self) -> None:
        assert self._backend.stop() == 0
        self._backend.start()

    def freeze_backend(self) -> None:
        """Freeze the backend permanently, and start a gateway as the second backend.

        The second backend did not run before, so every open call is on the frozen one. Its kernel keeps the
        connections open, and the proxies answer pings, so only an end-to-end check can reveal the fault.
        """
        assert self._backend.process is not None
        os.kill(self._backend.process.pid, signal.SIGSTOP)
        ports = self._backend.ports
        listeners = ["--grpc", f"{SPARE_HOST}:{ports['grpc']}", "--ops", f"{SPARE_HOST}:{ports['ops']}"]
        self._start(GatewayServer(self._folder / "spare", [self.node_target], listeners))
        for proxy in self._proxies:
            proxy.remove_first_backend()

    def restart_proxies(self) -> None:
        with ThreadPoolExecutor(len(self._proxies)) as pool:
            for restart in [pool.submit(proxy.restart) for proxy in self._proxies]:
                restart.result()


@contextlib.asynccontextmanager
async def running_deployment(folder: Path, *, has_gateway: bool) -> AsyncIterator[Deployment]:
    with contextlib.ExitStack() as stack:
        yield await asyncio.to_thread(Deployment, folder, stack, has_gateway=has_gateway)
