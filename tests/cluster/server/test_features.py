"""Every feature can be removed by deleting its package and its line in the registry."""

import contextlib
import os
import shutil
from pathlib import Path

import httpx
import pytest

import durable_streams_cluster
from durable_streams_cluster.server.features import FEATURES
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running

PACKAGE = Path(durable_streams_cluster.__file__).parent
JSON = {"content-type": "application/json"}
TIMEOUT_S = 60

# For each feature: a request to its route, and the status with and without the feature.
PROBES = {
    "console": ("GET", "/console/", 200, 404),
    "proxy": ("POST", "/v1/proxy", 401, 404),
    "revocation": ("POST", "/v1/stream/__ds/revoke-tokens", 400, 404),
    "state": ("GET", "/v1/stream/rows?view=state", 200, 400),
    "subscriptions": ("GET", "/v1/stream/__ds/subscriptions", 200, 404),
    "yjs": ("PUT", "/v1/yjs/notes/docs/{name}", 201, 404),
}
ROUTES = {
    "console": "view.appends",
    "proxy": "proxy.create",
    "revocation": "tokens.revoke",
    "state": "view.state",
    "subscriptions": "subscription.list",
    "yjs": "yjs.document.put",
}


def copy_without(feature: str, root: Path) -> None:
    """Copy the server package into ``root``, without the feature's package and its line in the registry."""
    package = shutil.copytree(PACKAGE, root / PACKAGE.name)
    shutil.rmtree(package / "features" / feature)
    registry = package / "server" / "features.py"
    lines = registry.read_text().splitlines(keepends=True)
    kept = [line for line in lines if f".features.{feature}." not in line]
    assert len(kept) == len(lines) - 1
    registry.write_text("".join(kept))


def check_stream_lifecycle(client: httpx.Client) -> None:
    url = "/v1/stream/lifecycle"
    assert client.put(url, headers=JSON).status_code == 201
    assert client.post(url, json="first").status_code == 204
    page = client.get(url)
    assert page.json() == ["first"]
    with client.stream("GET", url, params={"offset": page.headers["stream-next-offset"], "live": "sse"}) as live:
        lines = live.iter_lines()
        assert client.post(url, json="second").status_code == 204
        assert any('"second"' in line for line in lines)
        assert client.post(url, headers={"stream-closed": "true"}).status_code == 204
        assert any('"streamClosed":true' in line for line in lines)
    assert client.post(url, json="third").status_code == 409
    assert client.delete(url).status_code == 204
    assert client.get(url).status_code == 404


def check_routes(client: httpx.Client, *, removed: str, name: str) -> None:
    """Check that the removed feature's route is gone, and that all other features still respond."""
    assert client.put("/v1/stream/rows", headers=JSON).is_success
    for feature, (method, path, present, absent) in PROBES.items():
        response = client.request(method, path.format(name=name))
        assert response.status_code == (absent if feature == removed else present), (feature, response.text)
    description = client.get("/openapi.json").text
    assert {feature for feature, route in ROUTES.items() if f'"{route}"' not in description} == {removed} & set(ROUTES)


def test_every_feature_package_is_registered_and_probed() -> None:
    packages = {wiring.parent.name for wiring in PACKAGE.glob("features/*/wiring.py")}
    assert packages == set(PROBES)
    assert len(FEATURES) == len(packages)


@pytest.mark.nightly(part="e2e")
@pytest.mark.parametrize("feature", PROBES)
def test_node_and_gateway_serve_streams_without_feature(
    feature: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "source"
    copy_without(feature, source)
    environment = Server.environment

    def use_copy(server: Server) -> dict[str, str]:
        env = environment(server)
        python_path = os.pathsep.join([str(source), env["PYTHONPATH"]])
        return env | {"PYTHONPATH": python_path, "DURABLE_STREAMS_PROXY_SECRET": "s" * 32}

    monkeypatch.setattr(Server, "environment", use_copy)
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running(Server(tmp_path / "node", disk_reserve="16MiB")))
        target = f"{LOOPBACK}:{node.ports['grpc']}"
        gateway = stack.enter_context(running(GatewayServer(tmp_path / "gateway", [target])))
        for name, server in {"node": node, "gateway": gateway}.items():
            with httpx.Client(base_url=server.url, timeout=TIMEOUT_S, trust_env=False) as client:
                check_stream_lifecycle(client)
                check_routes(client, removed=feature, name=name)
