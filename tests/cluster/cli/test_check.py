"""``config check`` and ``config check-gateway`` refuse what ``serve`` and ``gateway`` refuse."""

import logging
import os
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519

from durable_streams_client.cli.main import main
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Member
from durable_streams_cluster.routing.directory import Directory, ShardEntry
from durable_streams_cluster.storage.data_dir import DataDir
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from tests.support.certificates import CertificateAuthority

NODE = ("serve", "check")
GATEWAY = ("gateway", "check-gateway")
PEER_TLS = {"TLS_PEER_CERT": "text", "TLS_PEER_KEY": "text", "TLS_PEER_CA": "text"}
ED25519 = {"TLS_CERT": "ed25519.crt", "TLS_KEY": "ed25519.key"}
COMMON_FAULTS = [
    ({"AUTH_FILE": "missing"}, 2, "auth-file missing: "),
    ({"AUTH_FILE": "short-key.toml"}, 2, "auth-file short-key.toml: "),
    ({"TLS_CERT": "missing", "TLS_KEY": "missing"}, 2, "missing: No such file"),
    ({"TLS_CERT": "text", "TLS_KEY": "text"}, 2, "text: invalid certificate"),
]
NODE_FAULTS = [
    (ED25519, 2, "gRPC does not support"),
    ({"TLS_PEER_CERT": "localhost.crt", "TLS_PEER_KEY": "localhost.key", "TLS_PEER_CA": "ca.crt"}, 2, "has no name"),
    (PEER_TLS, 2, "text: invalid certificate"),
    ({"DATA_DIR": "two-shards"}, 2, "was created with --shards 2, not 1"),
    ({"DATA_DIR": "two-shards", "SHARDS": "3"}, 2, "was created with --shards 2, not 3"),
    ({"DATA_DIR": "two-shards", "SHARDS": "2", "NODE": "n2"}, 2, "belongs to node n1, but this node is n2"),
    ({"DATA_DIR": "one-shard", "SHARDS": "2"}, 2, "holds one shard, not 2"),
    ({"DATA_DIR": "one-shard", "NODE": "n2"}, 2, "belongs to node n1, but this node is n2"),
    ({"DATA_DIR": "interrupted"}, 1, "was interrupted"),
    ({"DATA_DIR": "newer"}, 1, "specifies data format 99"),
    ({"DATA_DIR": "text"}, 1, "not a directory"),
]
GATEWAY_FAULTS = [
    ({**ED25519, "GRPC": "127.0.0.1:0"}, 2, "gRPC does not support"),
    ({"TARGET_CA": "missing"}, 2, "target-ca: "),
    ({"TARGET_CA": "text"}, 2, "invalid TLS files (text)"),
]


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Create the files that the tests name, and restore the logging configuration, which a server replaces."""
    monkeypatch.chdir(tmp_path)
    Path("text").write_text("not PEM")
    authority = CertificateAuthority(tmp_path)
    authority.write("localhost", authority.issue("localhost"))
    authority.write("ed25519", authority.issue("node", key=ed25519.Ed25519PrivateKey.generate()))
    authority.write("expired", authority.issue("node", timedelta(minutes=-1)))
    Path("auth.toml").write_text(f'[signing]\nkeys = ["{"a" * 64}"]\n')
    Path("short-key.toml").write_text('[signing]\nkeys = ["short"]\n')
    for name in ("one-shard", "two-shards/shard-0-of-2", "two-shards/shard-1-of-2"):
        DataDir.open(Path(name)).close()
        IdentityFile(Path(name)).write(StoredIdentity(NodeId("n1"), 1))
    Path("interrupted/restoring").mkdir(parents=True)
    Path("newer").mkdir()
    Path("newer/format").write_text('{"format": 99}')
    root = logging.getLogger()
    before = (root.handlers[:], root.level, logging.raiseExceptions)
    yield
    root.handlers[:], root.level, logging.raiseExceptions = before


def environment(settings: dict[str, str]) -> dict[str, str]:
    return {f"DURABLE_STREAMS_{name}": value for name, value in settings.items()}


@pytest.mark.parametrize(
    ("commands", "settings", "code", "message"),
    [
        *((NODE, *fault) for fault in COMMON_FAULTS + NODE_FAULTS),
        *((GATEWAY, *fault) for fault in COMMON_FAULTS + GATEWAY_FAULTS),
    ],
)
def test_refuses_what_the_server_refuses(
    commands: tuple[str, str], settings: dict[str, str], code: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    server, check = commands
    for argv in (["config", check], [server]):
        assert main(argv, environment(settings)) == code, argv
        out, err = capsys.readouterr()
        assert message.lower() in err.lower(), argv
        assert out == ""


@pytest.mark.parametrize(
    ("check", "settings"),
    [
        ("check", {"DATA_DIR": "new/data", "SHARDS": "2"}),
        ("check", {"DATA_DIR": "one-shard"}),
        ("check", {"DATA_DIR": "two-shards", "SHARDS": "2"}),
        ("check", {"DATA_DIR": "two-shards", "IN_MEMORY": "true"}),
        ("check-gateway", {}),
        ("check-gateway", ED25519),
    ],
)
def test_accepts_usable_files_and_changes_nothing(
    check: str, settings: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    before = set(Path().rglob("*"))
    running_node = DataDir.lock(Path("one-shard"))
    try:
        assert main(["config", check], environment({**settings, "AUTH_FILE": "auth.toml"})) == 0
    finally:
        running_node.close()
    assert 'auth-file = "auth.toml"' in capsys.readouterr().out
    assert set(Path().rglob("*")) == before


@pytest.mark.parametrize("check", ["check", "check-gateway"])
def test_refuses_expired_certificate(check: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", check], environment({"TLS_CERT": "expired.crt", "TLS_KEY": "expired.key"})) == 2
    assert "expired.crt: the certificate has expired" in capsys.readouterr().err


def test_refuses_bucket_endpoint_without_scheme(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "store.test:9000")
    assert main(["config", "check"], environment({"BUCKET": "s3://bucket/prefix"})) == 2
    error = capfd.readouterr().err  # A panic of obstore would bypass sys.stderr.
    assert "store.test:9000" in error
    assert "Next step: " in error
    assert "panic" not in error


def register_shards(*clusters: str, peers: tuple[tuple[NodeId, str], ...] = ()) -> None:
    """Give the directories in ``two-shards`` these cluster IDs. The deployment registered c0 and c1, in that order."""
    directory = Directory("c0", (), (ShardEntry("c0"), ShardEntry("c1")))
    for shard, cluster in enumerate(clusters):
        path = Path(f"two-shards/shard-{shard}-of-2")
        address = f"127.0.0.1:{4439 + 200 * shard}"
        identity = StoredIdentity(NodeId("n1"), 1, cluster, bootstrapped=True, peers=peers, address=address)
        IdentityFile(path).write(identity)
        (path / "directory").write_bytes(msgspec.json.encode(directory))


@pytest.mark.parametrize(
    ("clusters", "flags", "message"),
    [
        (["c1", "c0"], "--data-dir two-shards --shards 2", "created as shard 1 of 2"),
        (["c0", "c1"], "--data-dir two-shards/shard-0-of-2", "created as shard 0 of 2"),
        (["c0", "c1"], "--data-dir two-shards --shards 2 --base-port 5000", "last ran at 127.0.0.1:4439"),
    ],
)
def test_refuses_misplaced_shard(
    clusters: list[str], flags: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    register_shards(*clusters)
    assert main(["config", "check", *flags.split()], {}) == 2
    assert message in capsys.readouterr().err


def test_accepts_shards_that_are_in_place_or_may_move() -> None:
    check = ["config", "check", "--data-dir", "two-shards", "--shards", "2"]
    register_shards("c0", "c1")
    assert main(check, {}) == 0
    assert main([*check, "--base-port", "5000", "--moved-from", "127.0.0.1:4439"], {}) == 0
    register_shards("c0", "c1", peers=((NodeId("n2"), "other:4439"),))
    assert main([*check, "--base-port", "5000"], {}) == 0


def test_refuses_single_node_start_during_multi_node_bootstrap(capsys: pytest.CaptureFixture[str]) -> None:
    members = (Member(NodeId("n1"), 1), Member(NodeId("n2"), 2))
    IdentityFile(Path("one-shard")).write(StoredIdentity(NodeId("n1"), 1, "c0", members))
    assert main(["config", "check", "--data-dir", "one-shard"], {}) == 2
    assert "was bootstrapping a cluster with n1, n2" in capsys.readouterr().err


def test_refuses_data_directory_that_is_not_writable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "access", lambda *_: False)  # Permissions do not apply to root.
    assert main(["config", "check"], {}) == 1
    assert "is not writable by user ID" in capsys.readouterr().err
