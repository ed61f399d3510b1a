"""Full-disk faults on a small tmpfs. Mounting it requires root."""

import asyncio
import contextlib
import os
import random
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path

from tests.robustness.crash.workload import PREFIX, category
from tests.robustness.disk_faults.harness import UNLIMITED, FaultHarness, SmallDiskServer, ViolationError
from tests.support.raw_http import Connection, Response

FILLED_BY_STREAMS = (
    "507 with Retry-After before RocksDB fails; reads, deletes and closes work; appends resume without a restart"
)
FILLED_EXTERNALLY = (
    "exit 1 with the cause; restarts using its ballast; reads and deletes work; 507 until space is freed"
)
NEEDED_EXTERNAL_SPACE = "exit 1 with the cause; restarts using its ballast; 507 until the external file is deleted"

DISK_MIB = 160
MIN_APPEND_BYTES = 200_000
MAX_APPEND_BYTES = 16_000_000
"""Largest append, in bytes, that is used to fill the disk. ``MIN_APPEND_BYTES`` is the smallest."""
RECOVERY_TIMEOUT_S = 60.0


@contextlib.contextmanager
def small_disk(folder: Path, mib: int = DISK_MIB) -> Iterator[Path]:
    """Mount a tmpfs of ``mib`` MiB at ``folder/disk``."""
    mount_point = folder / "disk"
    mount_point.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "durable-streams-test", mount_point], check=True)
    try:
        yield mount_point
    except BaseException:
        shutil.copytree(mount_point, folder / "kept", ignore=shutil.ignore_patterns("hog", "ballast"))
        raise
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)


def fill_with_streams(folder: Path, seed: str) -> str:
    """Fill the disk with appends, free space by deleting streams, and finally kill and restart the node."""
    with small_disk(folder) as disk:
        server = SmallDiskServer(disk)
        harness = FaultHarness(server, disk / "data", seed)
        try:
            harness.start()
            harness.run_load(harness.rng.randint(10, 100))
            fillers = asyncio.run(_fill(harness, 1000, harness.rng.choice([2_000_000, 6_000_000, MAX_APPEND_BYTES])))
            fillers += asyncio.run(_fill(harness, 1000))
            _check_rejects_growth(harness)
            asyncio.run(_delete_streams(harness, fillers))
            if not asyncio.run(_wait_writable(harness)):
                stats = os.statvfs(harness.data_dir)
                free_mib = stats.f_bavail * stats.f_frsize >> 20
                raise ViolationError(
                    f"appends still fail {RECOVERY_TIMEOUT_S:g} s after the deletion; {free_mib} MiB are free"
                )
            harness.run_load(harness.rng.randint(20, 100), server.kill)
            harness.start()
            harness.verify_recovery()
        finally:
            harness.close()
    return FILLED_BY_STREAMS


def fill_externally(folder: Path, seed: str) -> str:
    """Consume all free disk space from outside the node at a random moment under load."""
    with small_disk(folder) as disk:
        server = SmallDiskServer(disk)
        harness = FaultHarness(server, disk / "data", seed)
        try:
            harness.start()
            fillers = asyncio.run(_fill(harness, harness.rng.randint(30, 45)))
            # Do this first: on a slow machine, the disk may fill up before the next load makes progress.
            harness.run_load(harness.rng.randint(40, 120))

            async def keep_disk_full() -> None:
                await asyncio.sleep(harness.rng.uniform(0.0, 0.7))
                while harness._is_running():
                    await asyncio.to_thread(_consume_free_space, disk)

            harness.run_load(UNLIMITED, None, keep_disk_full)
            error_line = harness.wait_for_error()
            if "The disk is full" not in error_line:
                raise ViolationError(f"exit message does not mention the full disk: {error_line}")
            _consume_free_space(disk)
            harness.start()
            harness.check(retry_batches=False)
            _check_rejects_growth(harness)
            asyncio.run(_delete_streams(harness, fillers))
            outcome = FILLED_EXTERNALLY
            if not asyncio.run(_wait_writable(harness)):
                outcome = NEEDED_EXTERNAL_SPACE
            (disk / "hog").unlink()  # The final check also needs space to retry its batches.
            if not asyncio.run(_wait_writable(harness)):
                raise ViolationError(f"appends still fail {RECOVERY_TIMEOUT_S:g} s after space was freed")
            harness.run_load(harness.rng.randint(20, 100), server.kill)
            harness.start()
            harness.verify_recovery()
        finally:
            harness.close()
    return outcome


def _consume_free_space(disk: Path) -> None:
    """Write to a file until the disk is full."""
    with (disk / "hog").open("ab", buffering=0) as file:
        for size in (1 << 20, 1 << 12):
            with contextlib.suppress(OSError):
                while True:
                    file.write(bytes(size))


async def _fill(harness: FaultHarness, max_mib: int, size: int = MIN_APPEND_BYTES) -> list[str]:
    """Append ``max_mib`` MiB in requests of ``size`` bytes, or until the disk is full. Return the created streams."""
    connection = Connection(*harness._address)
    paths = list[str]()
    rng = random.Random(harness.seed)
    headers = {"content-type": "application/octet-stream"}
    try:
        while len(paths) * 5 < max_mib:
            path = f"{PREFIX}filler/{uuid.uuid4()}"
            response = await connection.request("PUT", path, headers)
            if response.status == 507:
                _check_storage_full_response(response)
                return paths
            paths.append(path)
            for _ in range(max(1, 5 * (1 << 20) // size)):
                while True:
                    response = await connection.request("POST", path, headers, rng.randbytes(size))
                    if response.status != 429:
                        break
                    await asyncio.sleep(0.02)
                if response.status == 507:
                    _check_storage_full_response(response)
                    return paths
                if response.status != 204:
                    raise ViolationError(f"append returned {response.status}: {response.body[:300]!r}")
        return paths
    finally:
        connection.close()


def _check_storage_full_response(response: Response) -> None:
    if (
        response.code != "storage_full"
        or "retry-after" not in response.headers
        or b"nothing was stored" not in response.body
    ):
        raise ViolationError(f"incomplete 507 response: {response.headers} {response.body!r}")


def _check_rejects_growth(harness: FaultHarness) -> None:
    """Check that only writes that consume space are rejected, and that no rejected write was stored."""
    for _ in range(10):
        first_op = len(harness.history.ops)
        harness.run_load(150)
        if not harness._is_running():
            raise ViolationError(f"node exited on a full disk: {harness.wait_for_error()}")
        rejected = [op for op in harness.history.ops[first_op:] if op.status == 507]
        if unexpected := [op for op in rejected if not op.body and op.kind != "create"]:
            raise ViolationError(f"{category(unexpected[0])} was rejected on a full disk")
        harness.check(retry_batches=False)
        if rejected:
            return
        asyncio.run(_fill(harness, 1000))  # RocksDB compaction has freed enough space for small appends.
    raise ViolationError("no write was rejected on a full disk")


async def _delete_streams(harness: FaultHarness, paths: list[str]) -> None:
    connection = Connection(*harness._address)
    try:
        for path in paths:
            while True:
                response = await connection.request("DELETE", path)
                if response.status != 429:
                    break
                await asyncio.sleep(0.02)
            if response.status not in {204, 404}:
                raise ViolationError(f"delete on a full disk returned {response.status}: {response.body!r}")
    finally:
        connection.close()


async def _wait_writable(harness: FaultHarness) -> bool:
    """Return whether the node accepts writes again within ``RECOVERY_TIMEOUT_S`` seconds, without a restart."""
    connection = Connection(*harness._address)
    path = f"{PREFIX}filler/again-{uuid.uuid4()}"
    try:
        async with asyncio.timeout(RECOVERY_TIMEOUT_S):
            while True:
                response = await connection.request("PUT", path, {"content-type": "text/plain"}, b"x")
                if response.status == 201:
                    return True
                if response.status not in {429, 507}:
                    raise ViolationError(f"create returned {response.status}: {response.body!r}")
                await asyncio.sleep(0.1)
    except TimeoutError:
        return False
    finally:
        connection.close()
