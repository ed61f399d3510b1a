"""``Client.follow_prefix`` on two shards, through a gateway that authenticates and is killed."""

import asyncio
from contextlib import aclosing
from pathlib import Path

import pytest

from durable_streams_client import Client, tokens
from tests.client.streams.test_prefix import create, take
from tests.support.cluster_process import running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, free_ports, running

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=120)]

KEY = "5a" * 32


async def test_follows_prefix_across_shards_and_gateway_restart(tmp_path: Path) -> None:
    auth_file = tmp_path / "auth.toml"
    grpc = f"{LOOPBACK}:{free_ports(1)[0]}"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    token = tokens.mint(KEY, list="runs/", read="runs/")
    with running_cluster(1, tmp_path / "cluster", shards=2, auth_file=str(auth_file)) as cluster:
        gateway = GatewayServer(tmp_path / "gateway", cluster.targets, ["--auth-file", str(auth_file), "--grpc", grpc])
        old, new = ([cluster.path_on(shard, f"runs/{name}") for shard in (0, 1)] for name in ("old", "new"))
        with running(gateway):
            async with (
                Client(cluster.targets, token=tokens.mint(KEY, all="*")) as writer,
                Client(grpc, token=token) as grpc_client,
                Client(gateway.url, token=token) as http_client,
                aclosing(grpc_client.follow_prefix("runs/")) as grpc_events,
                aclosing(http_client.follow_prefix("runs/")) as http_events,
            ):
                for events in (grpc_events, http_events):
                    assert await take(events, 1) == {"": ["PrefixListed"]}
                for path in old:
                    await create(writer, path, b"one")
                for events in (grpc_events, http_events):
                    assert await take(events, 4) == {path: ["Created", b"one"] for path in old}

                gateway.kill()
                await writer.stream(old[0]).append(b"two", close=True)
                await writer.stream(old[1]).delete()
                for path in new:
                    await create(writer, path, b"first")
                await asyncio.to_thread(gateway.start)
                expected = {old[0]: [b"two", "Closed"], old[1]: ["Deleted"]}
                for events in (grpc_events, http_events):
                    assert await take(events, 7) == expected | {path: ["Created", b"first"] for path in new}
