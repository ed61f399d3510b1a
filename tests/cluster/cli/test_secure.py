"""Tests for ``durable-streams secure``."""

import asyncio
import os
import stat
import subprocess
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from durable_streams_client import Tls
from durable_streams_client.cli import main
from durable_streams_client.client import Client
from durable_streams_client.errors import AuthenticationError
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.net.pki import is_issued_by, split_bundle, subject_alt_names
from durable_streams_cluster.server.node import run_node

SERVICE_OWNER = (990, 991)
"""The user ID and the group ID of a service."""


def test_generates_and_renews_valid_node_configuration(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "secure"
    assert main.main(["secure", str(folder), "--host", "a.example", "--host", "*.b.example", "--host", "10.0.0.1"]) == 0
    assert f"durable-streams serve --config {folder}/node.toml" in capsys.readouterr().out
    for name in ("ca.key", "node.key", "auth.toml"):
        assert stat.S_IMODE((folder / name).stat().st_mode) == 0o600
    config = Config.load(
        {"http": "0.0.0.0:1", "peer": "0.0.0.0:2", "advertise": "a"}, {}, (folder / "node.toml").read_text()
    )
    assert config.tls is not None
    assert config.peer_tls is not None
    before = (folder / "node.crt").read_bytes()
    assert main.main(["secure", str(folder)]) == 2
    assert "already exists. Next step: name a new directory, or pass --renew" in capsys.readouterr().err
    assert main.main(["secure", str(folder), "--renew", "--host", "c.example"]) == 0
    assert capsys.readouterr().out == f"written: {folder}/ node.crt, node.key\n"
    assert (folder / "node.crt").read_bytes() != before
    hosts = ["localhost", "127.0.0.1", "::1", "c.example", "a.example", "*.b.example", "10.0.0.1"]
    assert subject_alt_names((folder / "node.crt").read_bytes()) == hosts
    assert main.main(["secure", str(tmp_path / "none"), "--renew"]) == 2
    assert main.main(["secure", str(folder), "--host", "a b"]) == 2


def test_generates_gateway_configuration(tmp_path: Path) -> None:
    folder = tmp_path / "secure"
    assert main.main(["secure", str(folder)]) == 0
    config = GatewayConfig.load({"http": "0.0.0.0:1"}, {}, (folder / "gateway.toml").read_text())
    assert config.auth_file == str(folder / "auth.toml")
    assert config.target_ca == str(folder / "ca.crt")
    assert config.tls is not None


def test_ca_replacement_rejects_steps_that_would_lock_out_the_nodes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "secure"
    secure = ["secure", str(folder)]
    assert main.main(secure) == 0
    old_ca = (folder / "ca.crt").read_bytes()
    old_key = (folder / "ca.key").read_bytes()
    assert main.main([*secure, "--add-ca"]) == 0
    new_ca, kept_ca = split_bundle((folder / "ca.crt").read_bytes())
    assert kept_ca == old_ca

    assert main.main([*secure, "--remove-old-cas"]) == 2
    assert "one of them has issued node.crt" in capsys.readouterr().err
    new_key = (folder / "ca.key").read_bytes()
    (folder / "ca.key").write_bytes(old_key)
    assert main.main([*secure, "--renew"]) == 2
    assert "ca.key does not belong to the first CA" in capsys.readouterr().err
    assert is_issued_by((folder / "node.crt").read_bytes(), old_ca)

    (folder / "ca.key").write_bytes(new_key)
    assert main.main([*secure, "--renew"]) == 0
    assert main.main([*secure, "--remove-old-cas"]) == 0
    assert (folder / "ca.crt").read_bytes() == new_ca
    assert is_issued_by((folder / "node.crt").read_bytes(), new_ca)


def test_renewal_without_ca_key_says_how_to_continue(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    secure = ["secure", str(tmp_path / "secure")]
    assert main.main(secure) == 0
    (tmp_path / "secure" / "ca.key").unlink()
    assert main.main([*secure, "--renew"]) == 2
    assert "ca.key is missing. Next step: put it back" in capsys.readouterr().err


def test_ca_replacement_ends_with_storing_the_new_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for step in ([], ["--add-ca"], ["--renew"], ["--remove-old-cas"]):
        assert main.main(["secure", str(tmp_path / "secure"), *step]) == 0
    assert "move the new ca.key to a safe place" in capsys.readouterr().out.splitlines()[-1]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a directory that ``secure`` has created."""
    path = tmp_path / "secure"
    assert main.main(["secure", str(path)]) == 0
    return path


def read_owner(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_uid, status.st_gid


def read_files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the owner of a file")
def test_replaced_files_keep_their_owner_except_for_ca_key(folder: Path) -> None:
    for path in folder.iterdir():
        os.chown(path, *SERVICE_OWNER)
    for step in ("--add-ca", "--renew", "--remove-old-cas"):
        assert main.main(["secure", str(folder), step]) == 0
    for name in ("node.key", "node.crt", "ca.crt"):
        assert read_owner(folder / name) == SERVICE_OWNER
    assert (folder / "ca.key").stat().st_uid == 0


@pytest.mark.parametrize(("before", "after"), [(0o600, 0o600), (0o640, 0o640), (0o4777, 0o640)], ids=oct)
def test_renewed_files_stay_readable_despite_umask(folder: Path, before: int, after: int) -> None:
    (folder / "node.key").chmod(before)
    previous_umask = os.umask(0o077)
    try:
        assert main.main(["secure", str(folder), "--renew"]) == 0
    finally:
        os.umask(previous_umask)
    assert stat.S_IMODE((folder / "node.key").stat().st_mode) == after
    assert stat.S_IMODE((folder / "node.crt").stat().st_mode) == 0o644


def test_renewal_deletes_leftover_key_but_no_file_of_the_user(folder: Path) -> None:
    staged = [folder / name for name in ("node.key.new", "node.crt.new", "node.key.tmp")]
    leftover = folder / "node.key.0123456789abcdef.part"
    for file in (*staged, leftover):
        file.write_text("mine")
    assert main.main(["secure", str(folder), "--renew"]) == 0
    assert [file.read_text() for file in staged] == ["mine"] * len(staged)
    assert not leftover.exists()


def test_renewal_does_not_write_through_symlink(folder: Path, tmp_path: Path) -> None:
    victim = tmp_path / "victim"
    victim.write_text("unchanged")
    (folder / "node.key").unlink()
    (folder / "node.key").symlink_to(victim)
    assert main.main(["secure", str(folder), "--renew"]) == 0
    assert victim.read_text() == "unchanged"


def test_renewal_syncs_key_and_directory(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = set()
    monkeypatch.setattr("durable_streams_common.fsync.full_fsync", lambda fd: synced.add(os.fstat(fd).st_ino))
    assert main.main(["secure", str(folder), "--renew"]) == 0
    assert synced >= {folder.stat().st_ino, (folder / "node.key").stat().st_ino}


def test_renewal_changes_nothing_if_group_would_lose_key(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "fchown", Mock(side_effect=PermissionError))
    renew = ["secure", str(folder), "--renew"]
    assert main.main(renew) == 0, "a group that cannot read the key need not be kept"

    (folder / "node.key").chmod(0o640)
    before = read_files(folder)
    assert main.main(renew) == 2
    assert "Next step: run this command as root" in capsys.readouterr().err
    assert read_files(folder) == before


def test_generated_policy_limits_every_principal_and_tenant(tmp_path: Path) -> None:
    assert main.main(["secure", str(tmp_path / "secure")]) == 0
    policy = parse((tmp_path / "secure" / "auth.toml").read_text())
    user = policy.limits_for("durable-streams ann")
    tenant = policy.limits_for("tenant acme")
    assert None not in msgspec.structs.astuple(user)
    assert (tenant.streams, tenant.stored_bytes) == (10_000, 1 << 30)


def test_git_ignores_generated_files(tmp_path: Path) -> None:
    assert main.main(["secure", str(tmp_path / "secure")]) == 0
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    assert subprocess.check_output(["git", "status", "--porcelain"], cwd=tmp_path) == b""


async def test_secured_node_requires_token_over_tls(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "secure"
    assert main.main(["secure", str(folder)]) == 0
    flags = dict.fromkeys(("http", "grpc", "peer", "ops"), "127.0.0.1:0")
    config = Config.load({"in-memory": "true", **flags}, {}, (folder / "node.toml").read_text())
    capsys.readouterr()
    assert main.main(["token", "mint", "--auth-file", str(folder / "auth.toml"), "--all", "*"]) == 0
    token = capsys.readouterr().out.strip()
    tls = Tls(str(folder / "ca.crt"))
    stopping = asyncio.Event()
    ready = asyncio.get_running_loop().create_future()
    running = asyncio.create_task(run_node(config, stopping, ready.set_result))
    try:
        addresses = await ready
        for target in (f"https://{addresses.http}", str(addresses.grpc)):
            async with Client(target, token=token, tls=tls) as client:
                stream = client.stream("s", content_type="text/plain")
                await stream.create()
                await stream.append(b"x")
            async with Client(target, tls=tls) as client:
                with pytest.raises(AuthenticationError, match="no token was sent"):
                    await client.stream("s").read()
    finally:
        stopping.set()
        await running
