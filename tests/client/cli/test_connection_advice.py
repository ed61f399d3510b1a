"""Advice of the command line and the SDK for a wrong port, wrong TLS options or a URL given as a path."""

import asyncio
from collections.abc import Iterator

import httpx
import pytest

from durable_streams_client import BadRequestError, Client, UnavailableError
from durable_streams_client.cli import main
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def names(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Return the addresses of a plain node and a TLS node, and the CA files of that node and of another cluster."""
    ours, theirs = (tmp_path_factory.mktemp("tls") / "secure" for _ in range(2))
    for folder in (ours, theirs):
        assert main.main(["secure", str(folder)]) == 0
    with running_server("--in-memory", "--config", str(ours / "node.toml")) as secured:
        yield {
            **{name: f"{LOOPBACK}:{server.ports[name]}" for name in ("http", "grpc")},
            **{f"tls_{name}": f"{LOOPBACK}:{secured.ports[name]}" for name in ("http", "grpc")},
            "unlisted_grpc": f"0.0.0.0:{secured.ports['grpc']}",
            "ca": str(ours / "ca.crt"),
            "other_ca": str(theirs / "ca.crt"),
            "not_pem": str(ours / "node.toml"),
        }


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("list --target {http}", "This is an HTTP port, not a gRPC port"),
        ("list --target {tls_http} --ca {ca}", "This is an HTTP port, not a gRPC port"),
        ("list --target http://{grpc}", "4437"),
        ("list --target http://127.0.0.1:1", "start a node with durable-streams serve"),
        ("list --target {tls_grpc}", "if the server uses TLS, pass the cluster's CA certificate (--ca FILE"),
        ("create x --target http://{tls_http}", "write https:// in a URL"),
        ("tail x --target https://{tls_http}", "not trusted. Next step: pass the cluster's CA certificate (--ca FILE"),
        ("list --target {tls_grpc} --ca {other_ca}", "certificate is not trusted"),
        ("list --target {unlisted_grpc} --ca {ca}", "certificate is for another host"),
        ("list --target {grpc} --ca {ca}", "does not use TLS"),
        ("list --target https://{http}", "does not use TLS"),
        ("list --target {tls_grpc} --ca {not_pem}", "TLS files are invalid"),
        ("list --target https://{tls_http} --ca {not_pem}", "node.toml"),
        ("list --target https://{tls_http} --ca none.crt", "none.crt: No such file"),
        ("admin status --target {tls_grpc} --ca none.crt", "none.crt: No such file"),
        ("admin status --target {tls_grpc}", "--ca FILE"),
        ("admin remove n2 --target {tls_grpc}", "--ca FILE"),
        ("admin status --target {http}", "This is an HTTP port, not a gRPC port"),
    ],
)
def test_command_fails_at_once_with_advice(
    names: dict[str, str], command: str, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    # With this timeout, the test would hang if the command retried.
    assert main.main([*command.format(**names).split(), "--timeout", "1h"], {}) == 1
    assert expected in capsys.readouterr().err


@pytest.mark.parametrize(
    ("target", "expected"), [("{http}", "not a gRPC port"), ("{tls_grpc}", "Tls"), ("https://{tls_http}", "Tls")]
)
def test_sdk_errors_include_advice(names: dict[str, str], target: str, expected: str) -> None:
    async def read_and_write() -> list[object]:
        async with Client(target.format(**names), timeout_s=1) as client:
            stream = client.stream("x")
            return [*await asyncio.gather(stream.read(), stream.create(), return_exceptions=True)]

    for error in asyncio.run(read_and_write()):
        assert isinstance(error, UnavailableError)
        assert expected in str(error)


async def test_sdk_without_ca_stops_retrying(names: dict[str, str]) -> None:
    # With this timeout, the test would hang if the client retried.
    async with Client(f"https://{names['tls_http']}", timeout_s=3600) as client:
        stream = client.stream("x")
        for operation in (stream.create, stream.read, lambda: stream.append(b"x")):
            with pytest.raises(UnavailableError, match="not trusted"):
                await operation()
        with pytest.raises(UnavailableError, match="not trusted"):
            await anext(stream.consume().iter_bytes())


async def test_sdk_explains_url_given_as_path(target: str) -> None:
    with pytest.raises(BadRequestError, match="is a URL: pass only the part after /v1/stream/"):
        async with Client(target) as client:
            await client.stream("http://localhost:4437/v1/stream/a").read()


@pytest.mark.parametrize("path", ["/metrics", "/livez", "/readyz"])
def test_stream_port_points_to_ops_port(server: Server, path: str) -> None:
    response = httpx.get(server.url + path)
    assert response.status_code == 404
    assert f"{path} is served on the --ops address" in response.json()["error"]["message"]
