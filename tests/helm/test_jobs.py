"""The rendered commands of the Jobs and of ``helm test`` work against real servers, with each kind of auth file."""

import hashlib
import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import jwt
import pytest

from durable_streams_client.cli import main as cli
from tests.cluster.auth.factories import AUDIENCE, ISSUER, RSA, SIGNING_KEY, external_token, jwks
from tests.helm.rendering import Object, find_one
from tests.helm.workloads import NAME, find_pods, merge, render_all, secret_sources, secret_variable
from tests.support import fake_s3
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, Server, clean_environment, running

pytestmark = pytest.mark.nightly(part="e2e")

SCOPES = {"gateway": ["all:*", "all:__ds/", "admin"], "backup": ["admin"], "tests": ["all:helm-test/"]}
"""The scopes that the chart's README requires for each component."""
ALLOW_ALL = f"allow = {json.dumps(SCOPES['gateway'])}\n"
ISSUER_TABLE = f'[[issuer]]\nissuer = "{ISSUER}"\naudience = "{AUDIENCE}"\nclaim = "streams"\n'
NEVER_S = 1 << 33


@dataclass
class AuthKind:
    """An auth file, the token of each component, and the values that it needs besides the tokens."""

    policy: str
    tokens: dict[str, str] = field(default_factory=dict)
    values: dict[str, Any] = field(default_factory=dict)


def static_token_table(name: str) -> str:
    digest = hashlib.sha256(f"token-of-{name}".encode()).hexdigest()
    return f'[[token]]\nname = "{name}"\nsha256 = "{digest}"\nallow = {json.dumps(SCOPES[name])}\n'


def shared_secret_token(scopes: list[str]) -> str:
    return jwt.encode(
        {"iss": ISSUER, "aud": AUDIENCE, "exp": NEVER_S, "streams": scopes}, jwt.Key.load(SIGNING_KEY, "HS256")
    )


def mutual_tls_values() -> dict[str, Any]:
    server = {"extraEnv": [{"name": "DURABLE_STREAMS_TLS_CLIENT_CA", "value": "/etc/durable-streams-tls/ca.crt"}]}
    client = {
        "extraVolumes": [{"name": "client", "secret": {"secretName": "tls"}}],
        "extraVolumeMounts": [{"name": "client", "mountPath": "/etc/client"}],
        "extraEnv": [
            {"name": "DURABLE_STREAMS_CERT", "value": "/etc/client/tls.crt"},
            {"name": "DURABLE_STREAMS_KEY", "value": "/etc/client/tls.key"},
        ],
    }
    return {"nodes": server, "gateway": server | {"tls": True}, "backup": client, "tests": client}


AUTH_KINDS = {
    "signing-key": AuthKind(f'[signing]\nkeys = ["{SIGNING_KEY}"]\n'),
    "signing-key-and-jwks": AuthKind(
        f'[signing]\nkeys = ["{SIGNING_KEY}"]\n{ISSUER_TABLE}algorithms = ["RS256"]\njwks = "keys.json"\n'
    ),
    "static-tokens": AuthKind("".join(map(static_token_table, SCOPES)), {name: f"token-of-{name}" for name in SCOPES}),
    "jwks": AuthKind(
        f'{ISSUER_TABLE}algorithms = ["RS256"]\njwks = "keys.json"\n',
        {name: external_token(exp=NEVER_S, sub=name, streams=scopes) for name, scopes in SCOPES.items()},
    ),
    "shared-secret": AuthKind(
        f'{ISSUER_TABLE}secret = "{SIGNING_KEY}"\n',
        {name: shared_secret_token(scopes) for name, scopes in SCOPES.items()},
    ),
    "certificate": AuthKind(f'[[certificate]]\nname = "localhost"\n{ALLOW_ALL}', values=mutual_tls_values()),
    "anonymous": AuthKind(f"[anonymous]\n{ALLOW_ALL}"),
}


class LocalRelease:
    """Runs the chart's pods as local processes. Each sees only the files and variables that its manifest gives it."""

    def __init__(self, directory: Path, kind: AuthKind, changes: Object) -> None:
        self._directory = directory
        keys = directory / "keys"
        assert cli.main(["secure", str(keys)]) == 0
        files = {"tls.crt": "node.crt", "tls.key": "node.key", "ca.crt": "ca.crt"}
        self._secrets = {
            "auth": {"auth.toml": kind.policy, "keys.json": jwks(rsa=RSA)},
            "tls": {key: (keys / file).read_text() for key, file in files.items()},
            "tokens": kind.tokens,
            "history": {"AWS_ACCESS_KEY_ID": "key-id", "AWS_SECRET_ACCESS_KEY": "secret"},
        }
        tokens = {
            name: {"extraEnv": [secret_variable("DURABLE_STREAMS_TOKEN", "tokens", name)]} for name in kind.tokens
        }
        self._values = merge(merge(kind.values, tokens), changes)
        self._objects = render_all(self._values)
        self.node = Server(directory / "node")
        self.gateway = GatewayServer(directory / "gateway", [f"{LOOPBACK}:{self.node.ports['grpc']}"])
        self._configure(self.node, "node")
        self._configure(self.gateway, "gateway")

    def _configure(self, server: Server, workload: str) -> None:
        container, env = self._start_pod(find_pods(self._objects)[workload])
        server.arguments = container["args"][1:]
        server.settings = {name.removeprefix("DURABLE_STREAMS_"): value for name, value in env.items()}
        if workload == "node":
            server.settings["ADVERTISE"] = LOOPBACK

    def run(self, workload: str, changes: Object | None = None) -> subprocess.CompletedProcess[str]:
        """Run the command of a Job or of the test pod, and return its result."""
        objects = render_all(merge(self._values, changes)) if changes else self._objects
        container, env = self._start_pod(find_pods(objects)[workload])
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        command = [*container["command"], *container["args"]]
        env = clean_environment() | env | {"PATH": path}
        return subprocess.run(command, env=env, capture_output=True, text=True, timeout=READY_TIMEOUT_S, check=False)

    def _start_pod(self, pod: Object) -> tuple[Object, dict[str, str]]:
        """Write a pod's volumes. Return its container and its variables, with local paths and addresses."""
        (container,) = pod["spec"]["containers"]
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
        root = self._directory / "pods" / os.urandom(4).hex()
        mounts = {}
        for mount in container["volumeMounts"]:
            volume = volumes.get(mount["name"], {})
            claim = volume.get("persistentVolumeClaim", {}).get("claimName")
            mounts[mount["mountPath"]] = self._directory / claim if claim else root / mount["name"]
        mount_paths = "|".join(path for path in mounts if path != "/tmp")

        def localize(text: str) -> str:
            text = re.sub(rf"(?<![\w/:])({mount_paths})(?![\w-])", lambda match: str(mounts[match[1]]), text)
            text = re.sub(rf"{NAME}-gateway[\w.-]+:80", f"{LOOPBACK}:{self.gateway.ports['http']}", text)
            return re.sub(rf"{NAME}[\w.-]+:4438", f"{LOOPBACK}:{self.node.ports['grpc']}", text)

        for mount in container["volumeMounts"]:
            folder = mounts[mount["mountPath"]]
            folder.mkdir(parents=True, exist_ok=True)
            for name, text in self._read_volume(volumes.get(mount["name"], {})).items():
                (folder / name).write_text(localize(text) if mount["name"] == "config" else text)
                (folder / name).chmod(0o440)
        env = {}
        for variable in container["env"]:
            if "value" in variable:
                env[variable["name"]] = localize(variable["value"])
            elif reference := variable["valueFrom"].get("secretKeyRef"):
                env[variable["name"]] = self._secrets[reference["name"]][reference["key"]]
        return container | {"args": list(map(localize, container["args"]))}, env

    def _read_volume(self, volume: Object) -> dict[str, str]:
        if "configMap" in volume:
            return dict(find_one(self._objects, "ConfigMap", volume["configMap"]["name"])["data"])
        files: dict[str, str] = {}
        for name, items in secret_sources(volume):
            secret = self._secrets[name]
            files |= secret if items is None else {item["path"]: secret[item["key"]] for item in items}
        return files


def check(result: subprocess.CompletedProcess[str]) -> str:
    assert result.returncode == 0, result.stderr
    assert "does not reach the old deployment" not in result.stderr
    return result.stdout


CLAIM = {"backup": {"repository": "/backups", "existingClaim": "backups"}}


@pytest.mark.parametrize("kind", AUTH_KINDS)
def test_jobs_and_test_succeed(tmp_path: Path, kind: str) -> None:
    release = LocalRelease(tmp_path, AUTH_KINDS[kind], CLAIM)
    with running(release.node):
        with running(release.gateway):
            assert "read: through the gateway, and to the nodes" in check(release.run("test"))
        check(release.run("backup"))
        assert "Restored backup" in check(release.run("restore"))
        (final_id,) = re.findall(r'"id": "(.*)"', check(release.run("final-backup")))
        split = {"shards": 2, "backup": {"split": True, "restore": final_id}}
        assert "Restored backup" in check(release.run("restore", split))


def test_job_without_token_or_signing_key_names_the_value_to_set(tmp_path: Path) -> None:
    release = LocalRelease(tmp_path, AuthKind(AUTH_KINDS["jwks"].policy), CLAIM)
    with running(release.node):
        result = release.run("backup")
    assert result.returncode == 1
    assert "set DURABLE_STREAMS_TOKEN in backup.extraEnv" in result.stderr


def test_repository_can_be_on_another_store_than_the_history(tmp_path: Path) -> None:
    with fake_s3.running_fake_s3() as history, fake_s3.running_fake_s3() as backups:
        backups.key_id = "backup-key-id"
        backups.region = "eu-central-1"
        variables = {
            "ENDPOINT_URL": backups.endpoint,
            "REGION": backups.region,
            "ACCESS_KEY_ID": backups.key_id,
            "SECRET_ACCESS_KEY": "secret",
        }
        extra_env = [{"name": f"BACKUP_AWS_{name}", "value": value} for name, value in variables.items()]
        values = {
            "bucket": {"url": fake_s3.URL, "endpoint": history.endpoint, "existingSecret": "history"},
            "backup": {"repository": f"{fake_s3.URL}backups", "extraEnv": extra_env},
        }
        release = LocalRelease(tmp_path, AUTH_KINDS["signing-key"], values)
        # The node runs without the bucket, so that any request to the history store comes from a Job.
        del release.node.settings["BUCKET"]
        with running(release.node):
            check(release.run("backup"))
        assert "Restored backup" in check(release.run("restore"))
        assert backups.objects
        assert not history.objects
