"""Backup, restore and unsafe recovery of sharded deployments of real processes."""

import asyncio
import contextlib
import itertools
import shutil
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import httpx
import pytest

from durable_streams_client import Client
from durable_streams_client.admin.backup.operations import list_backups
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.cli import main as cli
from durable_streams_client.errors import UnavailableError
from durable_streams_cluster.admin import restore as restore_module
from durable_streams_cluster.admin.offline import inspect_data_dir
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_proto.slots import SlotMap
from tests.support.cluster_process import kill, running_cluster, wait_for_exit
from tests.support.server_process import (
    LOOPBACK,
    READY_TIMEOUT_S,
    Server,
    clean_environment,
    running,
    wait_until,
    wait_until_async,
)

pytestmark = pytest.mark.nightly(part="sharding")

SHARDS = 2
JSON = "application/json"
TEXT = {"content-type": "text/plain"}
LOGS = 4
FAMILIES = 6
BACKUPS = 2


def path_on(shard: int, prefix: str) -> str:
    slots = SlotMap.even(SHARDS)
    return next(path for number in itertools.count() if slots.shard_of(path := f"{prefix}-{number}") == shard % SHARDS)


def address(server: Server, listener: str) -> str:
    return f"{LOOPBACK}:{server.ports[listener]}"


def back_up(repository: Path, target: str) -> subprocess.CompletedProcess[str]:
    """Run the command in its own process, because it lowers the priority of that process."""
    command = [
        sys.executable,
        "-m",
        "durable_streams_client.cli",
        "admin",
        "backup",
        "create",
        str(repository),
    ]
    return subprocess.run(
        [*command, "--target", target], capture_output=True, text=True, check=False, env=clean_environment()
    )


@dataclass
class Acknowledged:
    """The writes that the cluster had acknowledged at some instant."""

    appends: Counter[str] = field(default_factory=Counter)
    kept_forks: set[str] = field(default_factory=set)
    deleted: set[str] = field(default_factory=set)

    def copy(self) -> Acknowledged:
        return Acknowledged(self.appends.copy(), self.kept_forks.copy(), self.deleted.copy())


class Load:
    """Appends to numbered logs, a worker that consumes them, and chains of forks that alternate between the shards."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.acknowledged = Acknowledged()
        self.consumed: set[tuple[str, int]] = set()
        self.chain_paths: set[str] = set()

    async def append(self, path: str) -> None:
        stream = self.client.stream(path, content_type=JSON)
        await stream.create()
        for number in itertools.count():
            await stream.append(number)
            self.acknowledged.appends[path] += 1

    async def consume(self) -> None:
        async with self.client.subscription("logs").worker() as worker:
            async for work in worker:
                self.consumed.update((work.path, number) for number in work.json())

    async def fork(self, family: int) -> None:
        """Create chains whose stream at depth D holds the numbers 0 to D. Keep the leaf of every third chain."""
        for chain in itertools.count():
            paths = [path_on(family + depth, f"chain/{depth}/{family}/{chain}") for depth in range(3)]
            self.chain_paths.update(paths)
            stream = self.client.stream(paths[0], content_type=JSON)
            await stream.create(body=0)
            for depth in (1, 2):
                parent = stream
                while stream is parent:
                    with contextlib.suppress(UnavailableError):  # A backup holds the source's shard.
                        stream = await parent.fork(paths[depth])
                await stream.append(depth)
                await parent.delete()
                self.acknowledged.deleted.add(parent.path)
            if chain % 3:
                await stream.delete()
                self.acknowledged.deleted.add(stream.path)
            else:
                self.acknowledged.kept_forks.add(stream.path)


@dataclass
class Backups:
    """Backups of a cluster under load, and the error of one more attempt while shard 1 was down."""

    repository: Path
    ids: list[str]
    acknowledged_before: list[Acknowledged]
    load: Load
    last_offsets: dict[str, str]
    outage_error: str


@pytest.fixture(scope="module")
def backups(tmp_path_factory: pytest.TempPathFactory) -> Backups:
    repository = tmp_path_factory.mktemp("repository")
    before = list[Acknowledged]()
    logs = [path_on(number, f"log/{number}") for number in range(LOGS)]

    async def main(targets: list[str]) -> tuple[Load, dict[str, str]]:
        async with Client(targets[0]) as client, asyncio.TaskGroup() as group:
            load = Load(client)
            await client.subscription("logs").create("log/*", lease_s=2)
            work = [load.consume(), *map(load.append, logs), *map(load.fork, range(FAMILIES))]
            tasks = [group.create_task(each) for each in work]
            await wait_until_async(lambda: len(load.acknowledged.kept_forks) >= FAMILIES and len(load.consumed) > LOGS)
            for target in targets[:BACKUPS]:
                before.append(load.acknowledged.copy())
                result = await asyncio.to_thread(back_up, repository, target)
                assert result.returncode == 0, result.stderr
                assert f"from {SHARDS} shards" in result.stdout
            counts = load.acknowledged.appends.copy()
            await wait_until_async(lambda: all(load.acknowledged.appends[path] > counts[path] + 1 for path in logs))
            for task in tasks:
                task.cancel()
            return load, {path: str((await client.stream(path).head()).offset) for path in logs}

    with running_cluster(3, shards=SHARDS) as cluster:
        load, last_offsets = asyncio.run(main(cluster.targets))
        pids = list(cluster.shard_pids(1).values())
        for pid in pids:
            kill(pid)
        wait_for_exit(pids)
        failed = back_up(repository, cluster.targets[0])
        assert failed.returncode == 1
    ids = [backup.id for backup in list_backups(FileRepository(repository)).backups]
    assert len(ids) == BACKUPS
    return Backups(repository, ids, before, load, last_offsets, failed.stderr)


def restore(backups: Backups, directory: Path, backup: int, *options: str) -> int:
    selection = ["--backup", backups.ids[backup], "--node", "n1"]
    return cli.main(["admin", "restore", str(backups.repository), str(directory), *selection, *options])


def check_logs(server: Server, target: str, backups: Backups, acknowledged: Acknowledged) -> None:
    """Check that each log is a long enough prefix, and that the subscription delivers all that it has not before."""
    expected = set[tuple[str, int]]()
    for path, count in acknowledged.appends.items():
        stored = request(server, "GET", path).json()
        assert stored == list(range(max(count, len(stored))))
        assert request(server, "POST", path, json=-1).is_success
        assert request(server, "GET", path, params={"offset": backups.last_offsets[path]}).status_code == 410
        expected |= {(path, number) for number in (*stored, -1)} - backups.load.consumed

    async def consume() -> None:
        async with Client(target) as client, client.subscription("logs").worker() as worker:
            async for work in worker:
                expected.difference_update((work.path, number) for number in work.json())
                if not expected:
                    return

    asyncio.run(asyncio.wait_for(consume(), READY_TIMEOUT_S))


def check_forks(server: Server, backups: Backups, acknowledged: Acknowledged) -> None:
    """Check that pins equal forks: a fork outlives the deletion of its source, and no source outlives its forks."""
    live = set[str]()
    soft_deleted = set[str]()
    with httpx.Client(timeout=60) as http:
        for path in sorted(backups.load.chain_paths):  # Sources come first.
            if http.head(server.stream(path)).status_code == 404:
                continue
            response = request(server, "GET", path)
            depth = int(path.split("/")[1])
            if response.status_code == 410:
                soft_deleted.add(path)
            elif response.status_code != 404:  # A fork that was being created may have been aborted meanwhile.
                is_complete = path in acknowledged.kept_forks
                assert response.json() in (list(range(depth + 1)), list(range(depth + is_complete)))
                assert request(server, "DELETE", path).is_success
                live.add(path)
    assert acknowledged.kept_forks <= live
    assert not acknowledged.deleted & live
    for path in live | soft_deleted:  # A fork that lacks its ancestors also answers 410, and would stay forever.
        wait_until(partial(is_dropped, server, path), f"{path} was not dropped")


def is_dropped(server: Server, path: str) -> bool:
    return request(server, "HEAD", path).status_code == 404


@pytest.mark.parametrize("backup", range(BACKUPS))
def test_backup_under_load_restores_consistently(backups: Backups, tmp_path: Path, backup: int) -> None:
    assert restore(backups, tmp_path / "data" / "n1", backup) == 0
    with running_cluster(1, tmp_path, shards=SHARDS) as restored:
        check_logs(restored, restored.targets[0], backups, backups.acknowledged_before[backup])
        check_forks(restored, backups, backups.acknowledged_before[backup])


def test_backup_names_the_shard_that_is_down(backups: Backups) -> None:
    assert "needs every shard: shard 1: " in backups.outage_error


def test_restore_rejects_other_shard_count_or_number(
    backups: Backups, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert restore(backups, tmp_path, 0, "--shards", "3") == 2
    assert "was taken with --shards 2, not 3" in capsys.readouterr().err
    assert restore(backups, tmp_path, 0, "--shard", "2") == 2
    assert "has no shard 2" in capsys.readouterr().err


@pytest.mark.parametrize("step", ["inspect_data_dir", "_move_into_place"])
def test_restore_resumes_after_interruption_between_shards(
    backups: Backups, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    original = getattr(restore_module, step)
    with monkeypatch.context() as patch:
        patch.setattr(
            restore_module, step, lambda path, *args: 1 / 0 if "shard-1" in str(path) else original(path, *args)
        )
        with pytest.raises(ZeroDivisionError):
            restore(backups, tmp_path, 0)
    assert restore(backups, tmp_path, 0) == 0
    assert [inspect_data_dir(path).corruption for path in tmp_path.iterdir()] == [""] * SHARDS
    with pytest.raises(ConfigError, match="holds several shards"):
        inspect_data_dir(tmp_path)


def test_shards_restored_separately_must_come_from_one_backup(backups: Backups, tmp_path: Path) -> None:
    first = Server(tmp_path / "0", shards="2", shard="0")
    second = Server(tmp_path / "1", shards="2", shard="1", directory=address(first, "peer"))
    assert restore(backups, first.folder / "data", 0, "--shard", "0") == 0
    with running(first):
        process = second.launch()
        assert process.wait(READY_TIMEOUT_S) == 2
        assert f"not restored from a backup, but shard 0 was restored from backup {backups.ids[0]}" in process.stderr

        shutil.rmtree(second.folder / "data")
        assert restore(backups, second.folder / "data", 1, "--shard", "1") == 0
        process = second.launch()
        assert process.wait(READY_TIMEOUT_S) == 2
        assert f"this shard was restored from backup {backups.ids[1]}, but shard 0" in process.stderr

        shutil.rmtree(second.folder / "data")
        assert restore(backups, second.folder / "data", 0, "--shard", "1") == 0
        with running(second):
            for path in backups.acknowledged_before[0].kept_forks:
                assert request(first, "GET", path).json() == [0, 1, 2]


def request(server: Server, method: str, path: str, **options: object) -> httpx.Response:
    """Send a request, and repeat it while the answer is 503."""
    responses: list[httpx.Response] = []

    def is_answered() -> bool:
        responses.append(httpx.request(method, server.stream(path), timeout=60, **options))  # type: ignore[arg-type]
        return responses[-1].status_code != 503

    wait_until(is_answered, lambda: responses[-1].text)
    return responses[-1]


@pytest.mark.parametrize("lost_shard", [0, 1])
def test_unsafe_recovery_of_one_shard_keeps_forks_of_the_other(tmp_path: Path, lost_shard: int) -> None:
    other = Server(tmp_path / "other", shards="2", shard=str(1 - lost_shard))
    members = {name: Server(tmp_path / name, node=name, shards="2", shard=str(lost_shard)) for name in "abc"}
    survivor, *lost = members.values()
    for member in members.values():
        member.settings["initial_cluster"] = ",".join(f"{name}={address(m, 'peer')}" for name, m in members.items())
    first_shard, second_shard = ([other], members.values()) if lost_shard else (members.values(), [other])
    for member in second_shard:
        member.settings["directory"] = ",".join(address(seed, "peer") for seed in first_shard)
    source, grown, lost_fork = (path_on(lost_shard, name) for name in ("source", "grown", "lost"))
    fork, late_fork, kept = (path_on(1 - lost_shard, name) for name in ("fork", "late", "kept"))

    def put(path: str, content: str, forked_from: str | None = None) -> None:
        headers = TEXT | ({"stream-forked-from": f"/v1/stream/{forked_from}"} if forked_from else {})
        assert request(other, "PUT", path, headers=headers, content=content).is_success

    with contextlib.ExitStack() as stack:
        processes = [server.launch() for server in (other, *members.values())]
        for process in processes:
            stack.callback(process.kill)
        for process in processes:
            process.wait_ready()
        for path in (source, grown, kept):
            put(path, "a")
        assert request(survivor, "GET", grown).text == "a"  # A linearizable read makes it apply everything so far.
        assert survivor.stop() == 0

        put(fork, "b", source)
        lost_offset = request(other, "POST", grown, headers=TEXT, content="lost").headers["stream-next-offset"]
        put(late_fork, "own", grown)
        put(lost_fork, "b", kept)
        for member in lost:
            member.kill()

        data = survivor.folder / "data"
        recover = ["admin", "recover", "--unsafe", "--yes", inspect_data_dir(data).cluster, str(data)]
        (data / "directory").unlink()
        assert cli.main(recover) == 1
        shutil.copy(other.folder / "data" / "directory", data)
        assert cli.main(recover) == 0
        stack.callback(survivor.start().kill)
        assert request(other, "DELETE", source).status_code == 204
        assert request(other, "GET", fork).text == "ab"
        assert request(other, "POST", grown, headers=TEXT, content="next").headers["stream-next-offset"] > lost_offset
        assert request(other, "GET", grown, params={"offset": lost_offset}).status_code == 410
        assert request(other, "GET", late_fork, params={"offset": "0" * 16 + "_" + "0" * 16}).status_code == 410
        assert request(other, "GET", lost_fork).status_code == 404

        shutil.rmtree(lost[0].folder / "data")
        del lost[0].settings["initial_cluster"]
        lost[0].settings["join"] = address(survivor, "peer")
        stack.callback(lost[0].start().kill)
        assert request(lost[0], "GET", fork).text == "ab"
        assert request(lost[0], "DELETE", fork).status_code == 204
        wait_until(partial(is_dropped, other, source), "the source is still pinned")
        assert back_up(tmp_path / "repository", address(other, "grpc")).returncode == 0
