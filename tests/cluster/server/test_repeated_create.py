"""Create requests of principals without the ``create`` scope, on a node and through a standalone gateway."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import httpx
import pytest

from durable_streams_client import Client, PermissionDeniedError
from durable_streams_cluster.auth import revocation
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.driver.admission import Admission
from tests.cluster.server.access_harness import ALL_SCOPES, BINARY, OK, Tenant, auth_file, running_deployment

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("server", ["node", "gateway"])]

STREAM = "/v1/stream/{t}/s"
DOCUMENT = "/v1/yjs/{t}/docs/d"
AWARENESS = DOCUMENT + "?awareness=a"
TARGETS = (STREAM, DOCUMENT, AWARENESS)
CONFIGS: list[dict[str, str]] = [
    {},
    {"content-type": "text/plain"},
    {"stream-ttl": "600"},
    {"stream-expires-at": "2999-01-01T00:00:00Z"},
    {"stream-closed": "true"},
    {"stream-lease-duration": "600"},
    {"if-none-match": "*"},
]


def summarize(response: httpx.Response) -> tuple[int, dict[str, str], bytes]:
    headers = {name: value for name, value in response.headers.items() if name != "date"}
    return response.status_code, headers, response.content


@contextlib.asynccontextmanager
async def start_upload(url: str, tenant: Tenant, target: str) -> AsyncIterator[asyncio.StreamReader]:
    """Send the head of a PUT whose body never follows, and yield the reader of the response."""
    address = urlsplit(url)
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    request_line = f"PUT {target.format(t=tenant.name)} HTTP/1.1"
    head = [request_line, "host: a", f"authorization: {tenant.bearer()}", "content-length: 1000000", "\r\n"]
    with contextlib.closing(writer):
        writer.write("\r\n".join(head).encode())
        yield reader


async def test_existing_stream_responds_as_it_would_to_its_creator(server: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        assert await tenant.http(f"PUT {STREAM}", {"stream-ttl": "600"}) == OK
        fork = {"stream-forked-from": f"/v1/stream/{tenant.stream}"}  # It inherits a TTL that it has not requested.
        targets = []
        for number, config in enumerate([*CONFIGS, fork]):
            targets.append(f"{STREAM}{number}")
            assert await tenant.http(f"PUT {STREAM}{number}", config) == OK
        for target in (DOCUMENT, AWARENESS):
            targets.append(target)
            assert await tenant.http(f"PUT {target}") == OK

        async def repeat_all(scopes: list[str], configs: list[dict[str, str]]) -> list[object]:
            deployment.set_policy(auth_file(scopes))
            return [summarize(await tenant.send(f"PUT {target}", config)) for target in targets for config in configs]

        assert await repeat_all(["read"], [*CONFIGS, fork]) == await repeat_all(["read", "create"], [*CONFIGS, fork])
        assert await repeat_all(["append"], CONFIGS) == await repeat_all(["create"], CONFIGS)
        deployment.set_policy(auth_file(["append"]))
        assert await tenant.http(f"PUT {STREAM}7", fork) == "403", "a fork needs `read` on its source"


async def test_does_not_confirm_guesses_about_metadata(server: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        guesses = [{"stream-metadata": '{"pin":1}'}, {"stream-metadata": '{"pin":2}'}]
        assert await tenant.http(f"PUT {STREAM}", guesses[0]) == OK
        deployment.set_policy(auth_file(["read", "append"]))
        assert [await tenant.http(f"PUT {STREAM}", guess) for guess in guesses] == ["403", "403"]


async def test_editor_opens_document_while_no_write_is_accepted(server: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        assert await tenant.http(f"PUT {DOCUMENT}") == OK
        with patch.object(Admission, "admit", side_effect=Unavailable("this deployment is read-only")):
            assert await tenant.http(f"PUT {DOCUMENT}") == OK
            assert await tenant.http(f"PUT {DOCUMENT}2") == "503"


async def test_rpcs_confirm_existing_stream_but_create_none(server: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        assert await tenant.http(f"PUT {STREAM}", content=b"data") == OK

        async def create(**fields: Any) -> str:
            result = await tenant.rpc("Streams.Create", **fields)
            assert await tenant.rpc("Streams.Write", requests=[{"request_id": 1, "create": fields}]) == result
            return result

        for scope in ("append", "read"):
            deployment.set_policy(auth_file([scope]))
            assert await create(path=tenant.stream, content_type=BINARY, body=b"ignored") == OK
            assert await create(path=tenant.stream, content_type="text/plain") == "CONFIG_MISMATCH"
            assert await create(path=f"{tenant.stream}2") == "PERMISSION_DENIED"
        assert (await tenant.send(f"GET {STREAM}")).content == b"data"
        assert await tenant.http(f"HEAD {STREAM}2") == "404"
        deployment.set_policy(auth_file(["delete", "list", "subscribe"]))
        assert await create(path=tenant.stream, content_type=BINARY) == "PERMISSION_DENIED"


async def test_other_scopes_do_not_reveal_existence(server: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)

        async def probe() -> list[object]:
            deployment.set_policy(auth_file(set(ALL_SCOPES) - {"create", "read", "append"}))
            responses = [await tenant.send(f"PUT {target}") for target in TARGETS]
            assert {response.status_code for response in responses} == {403}
            return [summarize(response) for response in responses]

        while_missing = await probe()
        deployment.set_policy(auth_file())
        for target in TARGETS:
            assert await tenant.http(f"PUT {target}") == OK
        assert await probe() == while_missing


async def test_submits_no_write(server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a write, the request can neither renew a stream nor recreate it in a race with a delete."""
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        for target in TARGETS:
            assert await tenant.http(f"PUT {target}") == OK
        deployment.set_policy(auth_file(["read", "append"]))
        submitted: list[object] = []
        with monkeypatch.context() as patch:
            patch.setattr(deployment.apps[server]._streams, "submit", submitted.append)
            for target in TARGETS:
                expected = "409" if target == DOCUMENT else OK  # A document never ignores an update.
                assert await tenant.http(f"PUT {target}") == OK
                assert await tenant.http(f"PUT {target}", content=tenant.update) == expected
                assert await tenant.http(f"PUT {target}2", content=tenant.update) == "403"
        assert submitted == []


@pytest.mark.parametrize(("target", "status_if_exists"), [(STREAM, b"200"), (DOCUMENT, b"409")])
async def test_responds_without_receiving_the_body(
    server: str, target: str, status_if_exists: bytes, tmp_path: Path
) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        assert await tenant.http(f"PUT {target}") == OK
        deployment.set_policy(auth_file(["read"]))
        for suffix, status in (("", status_if_exists), ("2", b"403")):
            async with start_upload(deployment.urls[server], tenant, target + suffix) as response:
                assert (await response.readline()).split()[1] == status


async def test_upload_ends_if_principal_keeps_only_read(
    server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        is_authorized = asyncio.Event()
        monkeypatch.setattr(deployment.apps[server].auth, "check_append_bytes", lambda _: is_authorized.set())
        monkeypatch.setattr(revocation, "GRACE_PERIOD_S", 0)
        async with start_upload(deployment.urls[server], tenant, STREAM) as response:
            await is_authorized.wait()
            deployment.set_policy(auth_file(["read"]))
            with contextlib.suppress(ConnectionResetError):
                assert await response.read() == b"", "the server must abort the request"
        assert await tenant.http(f"HEAD {STREAM}") == "404"


async def test_viewer_may_send_only_an_empty_close(server: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        assert await tenant.http(f"PUT {DOCUMENT}") == OK
        deployment.set_policy(auth_file(["read"]))
        close = {"stream-closed": "true"}
        assert await tenant.http(f"POST {DOCUMENT}", close) == OK
        assert await tenant.http(f"POST {DOCUMENT}", close, content=tenant.update) == "403"
        assert "stream-closed" not in (await tenant.send(f"HEAD {DOCUMENT}")).headers
        deployment.set_policy(auth_file(["list"]))
        assert await tenant.http(f"POST {DOCUMENT}", close) == "403"


async def test_sdk_producer_reports_missing_scope(server: str, tmp_path: Path) -> None:
    """The status is 401, which the SDK must not mistake for an invalid token."""
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        assert await tenant.http(f"PUT {STREAM}") == OK
        deployment.set_policy(auth_file(["read"]))
        async with Client(deployment.urls[server], token=tenant.token) as client:
            with pytest.raises(PermissionDeniedError):
                async with client.stream(tenant.stream).producer("p") as producer:
                    await producer.append(b"data")
