"""The procedure for splitting a deployment, and the way back, with real processes and running clients."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from pathlib import Path

import httpx
import pytest

from durable_streams_client import Client, sync, tokens
from tests.e2e.chromium import Reports, serve_pages
from tests.e2e.devtools import Tab, running_browser
from tests.e2e.postgres.pipeline import Pipeline
from tests.e2e.sharding.split_workload import MAX_SHARDS, PREFIX, Workload, paths_on_all_shards
from tests.support.cluster_process import free_base_port
from tests.support.gateway_process import GatewayServer
from tests.support.postgres import Database, database, postgres
from tests.support.server_process import (
    LOOPBACK,
    READY_TIMEOUT_S,
    Server,
    clean_environment,
    free_ports,
    running,
    wait_until,
)

__all__ = ["database", "postgres"]

PROGRAM = [sys.executable, "-m", "durable_streams_client.cli"]
KEY = "5a" * 32
FOLLOW_SCRIPT = """async (url, token, prefix) => {
    const { connect } = await import(`${url}/durable-streams.js`);
    const connection = connect({ url: `${url}/v1/stream/`, token: () => token });
    Object.assign(window, { records: {}, closedCount: 0, surprises: [] });
    (async () => {
        for await (const event of connection.follow(prefix)) {
            if (event.type === "created" && !records[event.path]) records[event.path] = [];
            else if (event.type === "data") records[event.path].push(...event.data);
            else if (event.type === "closed") closedCount++;
            else if (event.type !== "listed") surprises.push(JSON.stringify(event));
        }
    })().catch((error) => surprises.push(String(error)));
}"""


class Host(Server):
    """A node that keeps its addresses when it is started with another data directory and shard count."""

    def __init__(self, folder: Path, auth_file: Path) -> None:
        super().__init__(folder, auth_file=str(auth_file))
        self.ports = {name: port for port, name in enumerate(self.ports, free_base_port(1, shards=MAX_SHARDS))}
        self.target = f"{LOOPBACK}:{self.ports['grpc']}"

    def command(self) -> list[str]:
        return [*PROGRAM, "serve", "--node", self.folder.name, "--base-port", str(self.ports["http"]), *self.arguments]

    def wait_until_voter(self) -> None:
        """Wait until every process reports ready, which a joining member does once it is a voter."""
        assert self.process is not None
        fields = dict(field.split("=", 1) for field in self.process.ready_line.split()[1:])
        urls = [f"http://{address}/readyz" for address in fields["ops"].split(",")]
        with httpx.Client(timeout=READY_TIMEOUT_S) as http:
            wait_until(lambda: all(http.get(url).is_success for url in urls), f"{self.folder.name} is not ready")


class Operator:
    """The hosts of a deployment, and the steps that an operator performs on them. All methods block."""

    def __init__(self, folder: Path, host_count: int) -> None:
        self.auth_file = folder / "auth.toml"
        self.auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
        self.token = tokens.mint(KEY, all=["*", "__ds/"], allow=["admin", "revoke"], subject="operator", ttl_s=7200)
        self.hosts = [Host(folder / f"n{number + 1}", self.auth_file) for number in range(host_count)]
        self.targets = [host.target for host in self.hosts]
        self._repository = str(folder / "backups")

    def admin(self, *arguments: str, succeeds: bool = True) -> str:
        """Run an ``admin`` command. Return its output, or its error message if it is expected to fail."""
        variables = {"DURABLE_STREAMS_TARGET": ",".join(self.targets), "DURABLE_STREAMS_TOKEN": self.token}
        result = subprocess.run(
            [*PROGRAM, "admin", *arguments],
            env=clean_environment() | variables,
            capture_output=True,
            text=True,
            timeout=READY_TIMEOUT_S,
            check=False,
        )
        assert (result.returncode == 0) == succeeds, result.stdout + result.stderr
        return result.stdout if succeeds else result.stderr

    def start(self, data_dir: str, shard_count: int) -> None:
        """Start all hosts. Those whose directory is empty join the first one."""
        for host in self.hosts:
            host.arguments = ["--data-dir", data_dir, "--shards", str(shard_count)]
        for host in self.hosts[1:]:
            host.arguments += ["--join", f"{LOOPBACK}:{self.hosts[0].ports['peer']}"]
        for process in [host.launch() for host in self.hosts]:
            process.wait_ready()
        for host in self.hosts:
            host.wait_until_voter()

    def stop(self) -> None:
        for host in self.hosts:
            if host.process is not None:
                host.stop()

    def split(self, data_dir: str, shard_count: int, *backup_options: str) -> str:
        """Replace the deployment with a read-only successor. Return the deployment ID in the final backup."""
        output = self.admin("backup", "create", self._repository, "--final", "--output", "json", *backup_options)
        (backup,) = json.loads(output)["backups"]
        options = ["--backup", backup["id"], "--split-into", str(shard_count), "--node", "n1"]
        self.admin("restore", self._repository, str(self.hosts[0].folder / data_dir), *options)
        self.stop()
        self.start(data_dir, shard_count)
        return str(backup["cluster"])

    def go_back(self, data_dir: str, shard_count: int) -> None:
        """Return to a sealed deployment, and check that only ``--unseal`` makes it writable."""
        self.stop()
        self.start(data_dir, shard_count)
        assert "--unseal" in self.admin("read-only", "off", succeeds=False)
        self.check_read_only(self.hosts[0])
        self.admin("read-only", "off", "--unseal")

    def check_read_only(self, server: Server) -> None:
        """Check that a server serves reads and rejects writes on all shards."""
        with sync.Client(server.url, token=self.token, timeout_s=READY_TIMEOUT_S) as client:
            assert list(client.list(PREFIX))
        for path in paths_on_all_shards("rejected"):
            response = request("PUT", server.stream(path), self.token)
            assert (response.status_code, "retry-after" in response.headers) == (503, True)
            assert "read-only" in response.text


def request(method: str, url: str, token: str) -> httpx.Response:
    headers = {"authorization": f"Bearer {token}", "stream-deployment": "unknown"}
    return httpx.request(method, url, headers=headers, timeout=READY_TIMEOUT_S, verify=False)


@contextmanager
def running_deployment(folder: Path, host_count: int) -> Iterator[Operator]:
    """Run a deployment with one shard, in the data directories ``data-1``."""
    operator = Operator(folder, host_count)
    try:
        operator.start("data-1", 1)
        yield operator
    finally:
        operator.stop()
    for host in operator.hosts:
        assert host.process is not None
        assert "Traceback" not in host.process.stderr


async def follow_in_browser(stack: AsyncExitStack, folder: Path, servers: list[Server], token: str) -> list[Tab]:
    """Open a tab for each server, which follows all streams of the workload."""
    origin = stack.enter_context(serve_pages(Reports()))
    browser = await stack.enter_async_context(running_browser(folder, "--disable-background-timer-throttling"))
    tabs = [await browser.open_tab() for _ in servers]
    for tab, server in zip(tabs, servers, strict=True):
        await tab.navigate(f"{origin}/blank.html")
        await tab.wait_until("document.title")
        await tab.evaluate(f"({FOLLOW_SCRIPT})(...{json.dumps([server.url, token, PREFIX])})")
    return tabs


async def wait_in_browser(tabs: list[Tab], condition: str) -> None:
    for tab in tabs:
        await tab.wait_until(f"surprises.length || {condition}")
        assert await tab.evaluate("surprises") == []


async def insert_rows(database: Database, stopping: asyncio.Event) -> int:
    """Insert the orders 0, 1, 2 and so on, and return their number."""
    count = 0
    while not stopping.is_set():
        await asyncio.to_thread(database.execute, f"INSERT INTO orders VALUES ({count})")
        count += 1
        await asyncio.sleep(0.2)
    return count


@pytest.mark.integration
@pytest.mark.loop("asyncio", timeout_s=300)
async def test_clients_continue_when_one_shard_becomes_two(tmp_path: Path) -> None:
    with running_deployment(tmp_path, 1) as operator:
        async with (
            Client(operator.hosts[0].target, token=operator.token) as grpc,
            Client(operator.hosts[0].url, token=operator.token) as http,
            asyncio.TaskGroup() as tasks,
        ):
            workload = Workload({"grpc": grpc, "http": http}, tasks)
            await workload.start()
            await workload.wait_for_progress()
            await asyncio.to_thread(operator.split, "data-2", 2)
            await asyncio.to_thread(operator.admin, "read-only", "off")
            await workload.finish()


@pytest.mark.nightly(part="sharding")
@pytest.mark.loop("asyncio", timeout_s=900)
async def test_everything_continues_when_one_shard_becomes_two_and_four(tmp_path: Path, database: Database) -> None:
    async with AsyncExitStack() as stack:
        operator = stack.enter_context(running_deployment(tmp_path, 2))
        token = operator.token
        host = operator.hosts[1]
        gateway_target = f"{LOOPBACK}:{free_ports(1)[0]}"
        options = ["--auth-file", str(operator.auth_file), "--grpc", gateway_target]
        gateway = stack.enter_context(running(GatewayServer(tmp_path / "gateway", operator.targets, options)))
        origin = request("GET", f"{host.url}/v1/whoami", token).headers["stream-deployment"]

        reader = stack.enter_context(sync.Client(host.target, token=token))
        pipeline = stack.enter_context(closing(Pipeline(database, reader, host.target, tmp_path, "--token", token)))
        database.execute("CREATE TABLE orders (id int PRIMARY KEY)")
        await asyncio.to_thread(pipeline.start, "orders")
        snapshots = pipeline.snapshots()
        assert "orders" in snapshots

        # The second host joins each new deployment, so its clients also reach members that have no data yet.
        routes = {"grpc": host.target, "http": host.url, "gateway-grpc": gateway_target, "gateway-http": gateway.url}
        clients = {name: await stack.enter_async_context(Client(at, token=token)) for name, at in routes.items()}
        revoked_token = tokens.mint(KEY, all="*", subject="ann", ttl_s=7200)
        await clients["grpc"].revoke_tokens("ann")
        tabs = await follow_in_browser(stack, tmp_path, [host, gateway], token)
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        stopping = asyncio.Event()
        inserting = tasks.create_task(insert_rows(database, stopping))
        workload = Workload(clients, tasks)
        await workload.start()

        async def check_progress() -> None:
            conditions = [f"records[{path!r}]?.length > {len(records)}" for path, records in workload.produced.items()]
            await workload.wait_for_progress()
            await wait_in_browser(tabs, " && ".join(conditions))
            await asyncio.to_thread(pipeline.catch_up)
            for server in (*operator.hosts, gateway):
                response = await asyncio.to_thread(request, "GET", f"{server.url}/v1/whoami", revoked_token)
                assert (response.status_code, "revoked" in response.text) == (401, True)
                assert response.headers["stream-deployment"].partition("/")[0] == origin

        await check_progress()
        for old, new in ((1, 2), (2, 4)):
            deployment = await asyncio.to_thread(operator.split, f"abandoned-{new}", new)
            assert (deployment == origin) == (old == 1)
            await asyncio.to_thread(operator.check_read_only, gateway)
            await asyncio.to_thread(operator.go_back, f"data-{old}", old)
            await check_progress()

            assert await asyncio.to_thread(operator.split, f"data-{new}", new, "--target", gateway_target) == deployment
            await asyncio.to_thread(operator.check_read_only, host)
            await asyncio.to_thread(operator.admin, "read-only", "off")
            await check_progress()

        stopping.set()
        await workload.finish()
        await wait_in_browser(tabs, f"closedCount === {len(workload.produced)}")
        assert [await tab.evaluate("records") for tab in tabs] == [workload.produced] * len(tabs)
        inserts = [("insert", str(key)) for key in range(await inserting)]
        await asyncio.to_thread(pipeline.assert_synced, "orders")
        assert await asyncio.to_thread(pipeline.changes, "orders") == inserts
        assert pipeline.snapshots() == snapshots
