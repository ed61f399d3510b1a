"""A minimal fake Kubernetes API server for Helm: resource discovery and object lookup."""

import contextlib
import json
import threading
from collections.abc import Iterator, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml

KINDS = {
    "v1": ("ConfigMap", "PersistentVolumeClaim", "Pod", "Service", "ServiceAccount"),
    "apps/v1": ("Deployment", "StatefulSet"),
    "batch/v1": ("Job",),
    "networking.k8s.io/v1": ("NetworkPolicy",),
    "policy/v1": ("PodDisruptionBudget",),
}
VERSION = {"major": "1", "minor": "33", "gitVersion": "v1.33.0"}
NOT_FOUND = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}


def _plural(kind: str) -> str:
    return kind.lower().removesuffix("y") + "ies" if kind.endswith("y") else kind.lower() + "s"


def _resource_list(version: str) -> dict[str, Any]:
    resources = [
        {"name": _plural(kind), "singularName": "", "namespaced": True, "kind": kind, "verbs": ["get"]}
        for kind in KINDS[version]
    ]
    return {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": resources}


def _group_list() -> dict[str, Any]:
    groups = []
    for version in KINDS:
        group, slash, number = version.partition("/")
        if slash:
            group_version = {"groupVersion": version, "version": number}
            groups.append({"name": group, "versions": [group_version], "preferredVersion": group_version})
    return {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}


@contextlib.contextmanager
def fake_api_server(objects: Mapping[str, Any], folder: Path) -> Iterator[Path]:
    """Serve ``objects``, keyed by API path, and yield the path of a kubeconfig for the server."""
    responses = {
        "/version": VERSION,
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": _group_list(),
        **{f"/{'apis' if '/' in version else 'api'}/{version}": _resource_list(version) for version in KINDS},
        **objects,
    }

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            response = responses.get(self.path.partition("?")[0])
            body = json.dumps(NOT_FOUND if response is None else response).encode()
            self.send_response(404 if response is None else 200)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        config = folder / "kubeconfig"
        cluster = {"server": f"http://127.0.0.1:{server.server_port}"}
        context = {"cluster": "here", "user": "me"}
        config.write_text(
            yaml.safe_dump(
                {
                    "apiVersion": "v1",
                    "kind": "Config",
                    "current-context": "here",
                    "contexts": [{"name": "here", "context": context}],
                    "clusters": [{"name": "here", "cluster": cluster}],
                    "users": [{"name": "me", "user": {}}],
                }
            )
        )
        yield config
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
