"""Measurement and deletion of prefixes with the SDK and authentication, on a node and through a gateway."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from durable_streams_client import BadRequestError, Client, PermissionDeniedError, PrefixUsage, tokens
from durable_streams_client.types import DEAD_LETTER_INFIX
from tests.cluster.auth.factories import SIGNING_KEY
from tests.cluster.server.access_harness import Deployment, auth_file, running_deployment

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("via", ["gRPC on node", "HTTP on gateway"])]


@dataclass
class Target:
    deployment: Deployment
    address: str

    def client(self, *scopes: str) -> Client:
        return Client(self.address, token=tokens.mint(SIGNING_KEY, allow=scopes))

    async def request(self, method: str, path: str, scope: str = "all:*") -> httpx.Response:
        headers = {"authorization": f"Bearer {tokens.mint(SIGNING_KEY, allow=[scope])}"}
        return await self.deployment.http.request(method, self.deployment.urls["node"] + path, headers=headers)


@asynccontextmanager
async def running_target(via: str, directory: Path) -> AsyncIterator[Target]:
    async with running_deployment(directory) as servers:
        servers.set_policy(f'{auth_file()}\n[signing]\nkeys = ["{SIGNING_KEY}"]')
        yield Target(servers, servers.grpc_targets["node"] if "gRPC" in via else servers.urls["gateway"])


async def test_deletes_tenant_with_documents_and_dead_letters(via: str, tmp_path: Path) -> None:
    async with running_target(via, tmp_path) as target:
        paths = [f"tenants/al/chats/{number}" for number in range(101)]
        paths += [f"tenants/al/tasks{DEAD_LETTER_INFIX}agent", "tenants/al", "tenants/alice/1"]
        for document in ("al/d", "al/d?awareness=a", "alice/d"):
            assert (await target.request("PUT", f"/v1/yjs/tenants/docs/{document}")).status_code == 201
        async with target.client("all:*") as root, target.client("all:tenants/al/", "all:yjs/tenants/al/") as owner:
            await asyncio.gather(*(root.stream(path).create(body=b"abc") for path in paths))
            async with target.client("all:tenants/al/") as without_documents:
                with pytest.raises(PermissionDeniedError, match="yjs/tenants/al/"):
                    await without_documents.delete_prefix("tenants/al/")

            usage = await owner.measure_prefix("tenants/al/")
            progress = list[int]()
            assert usage.groups[:2] == (
                PrefixUsage("tenants/al/chats/", 101, 303, 0),
                PrefixUsage(f"tenants/al/tasks{DEAD_LETTER_INFIX}", 1, 3, 0),
            )
            assert await owner.delete_prefix("tenants/al/", on_progress=progress.append) == usage
            assert progress == [2, 102, 104]
            assert (await owner.delete_prefix("tenants/al/")).streams == 0
            assert (await target.request("HEAD", "/v1/yjs/tenants/docs/al/d")).status_code == 404

            rest = await root.delete_prefix("", all_streams=True)
            assert [(group.prefix, group.streams) for group in rest.groups] == [("tenants/", 2), ("yjs/tenants/", 1)]
            assert (await root.measure_prefix()).streams == 0


async def test_rejects_unsafe_deletions(via: str, tmp_path: Path) -> None:
    async with (
        running_target(via, tmp_path) as target,
        target.client("all:*", "all:__ds/") as root,
        target.client("list:*", "delete:a", "delete:a/b/") as user,
    ):
        await root.stream("a/b/c").create()
        for prefix in ("a", "a//", "/", "a/../", "a\0/"):
            with pytest.raises(BadRequestError):
                await root.delete_prefix(prefix)
        with pytest.raises(ValueError, match="all_streams"):
            await root.delete_prefix("")
        for prefix in ("a/", ""):
            with pytest.raises(PermissionDeniedError, match="delete:"):
                await user.delete_prefix(prefix, all_streams=not prefix)
        route = "/v1/stream/__ds/prefix?"
        for query in ("", "prefix=", "all=false", "prefix=a/&all=true", "prefix=a/&dry_run=true"):
            assert (await target.request("DELETE", route + query)).status_code == 400
        assert (await target.request("DELETE", f"{route}prefix=__ds/", "all:__ds/")).status_code == 404
        probe = f"{route}prefix=tenants/&after=__ds/yjs/tenants/z"
        assert (await target.request("GET", probe, "all:tenants/")).status_code == 403
        assert (await user.delete_prefix("a/b/")).streams == 1
