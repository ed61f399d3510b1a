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

from tests.robustness.crash.wire import Answer, Connection
from tests.robustness.crash.workload import PREFIX, category
from tests.robustness.disk_faults.harness import NEVER, ContradictionError, Life, SmallDiskServer

OWN = "507 with Retry-After before RocksDB fails; reads, deletes and closes work; appends resume without a restart"
OTHERS = "exit 1 with the cause; restarts using its ballast; reads and deletes work; 507 until space is freed"
ELSEWHERE = "exit 1 with the cause; restarts using its ballast; 507 until the external file is deleted"

DISK_MIB = 160
FILLER = 200_000
LARGE = 16_000_000
"""Largest append, in bytes, that is used to fill the disk. ``FILLER`` is the smallest."""
WAIT = 60.0


@contextlib.contextmanager
def small_disk(folder: Path, mib: int = DISK_MIB) -> Iterator[Path]:
    """Mount a tmpfs of ``mib`` MiB at ``folder/disk``."""
    place = folder / "disk"
    place.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "durable-streams-test", place], check=True)
    try:
        yield place
    except BaseException:
        shutil.copytree(place, folder / "kept", ignore=shutil.ignore_patterns("hog", "ballast"))
        raise
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)


def by_itself(folder: Path, seed: str) -> str:
    """Fill the disk with appends, free space by deleting streams, and finally kill and restart the node."""
    with small_disk(folder) as disk:
        server = SmallDiskServer(disk)
        life = Life(server, disk / "data", seed)
        try:
            life.begin()
            life.load(life.chance.randint(10, 100))
            fillers = asyncio.run(_fill(life, 1000, life.chance.choice([2_000_000, 6_000_000, LARGE])))
            fillers += asyncio.run(_fill(life, 1000))
            _full(life)
            asyncio.run(_delete(life, fillers))
            if not asyncio.run(_room_again(life)):
                place = os.statvfs(life.data)
                free = place.f_bavail * place.f_frsize >> 20
                raise ContradictionError(f"appends still fail {WAIT:g} s after the deletion; {free} MiB are free")
            life.load(life.chance.randint(20, 100), server.kill)
            life.begin()
            life.go_on()
        finally:
            life.end()
    return OWN


def by_others(folder: Path, seed: str) -> str:
    """Consume all free disk space from outside the node at a random moment under load."""
    with small_disk(folder) as disk:
        server = SmallDiskServer(disk)
        life = Life(server, disk / "data", seed)
        try:
            life.begin()
            fillers = asyncio.run(_fill(life, life.chance.randint(30, 45)))
            # Do this first: on a slow machine, the disk may fill up before the next load makes progress.
            life.load(life.chance.randint(40, 120))

            async def take_all() -> None:
                await asyncio.sleep(life.chance.uniform(0.0, 0.7))
                while life._running():
                    await asyncio.to_thread(_hog, disk)

            life.load(NEVER, None, take_all)
            words = life.last_words()
            if "The disk is full" not in words:
                raise ContradictionError(f"exit message does not mention the full disk: {words}")
            _hog(disk)
            life.begin()
            life.check(send_again=False)
            _full(life)
            asyncio.run(_delete(life, fillers))
            answer = OTHERS
            if not asyncio.run(_room_again(life)):
                answer = ELSEWHERE
            (disk / "hog").unlink()  # The final check also needs space to retry its batches.
            if not asyncio.run(_room_again(life)):
                raise ContradictionError(f"appends still fail {WAIT:g} s after space was freed")
            life.load(life.chance.randint(20, 100), server.kill)
            life.begin()
            life.go_on()
        finally:
            life.end()
    return answer


def _hog(disk: Path) -> None:
    """Write to a file until the disk is full."""
    with (disk / "hog").open("ab", buffering=0) as file:
        for size in (1 << 20, 1 << 12):
            with contextlib.suppress(OSError):
                while True:
                    file.write(bytes(size))


async def _fill(life: Life, most: int, size: int = FILLER) -> list[str]:
    """Append ``most`` MiB in requests of ``size`` bytes, or until the disk is full. Return the created streams."""
    connection, made = Connection(*life._address), list[str]()
    chance = random.Random(life.seed)
    kind = {"content-type": "application/octet-stream"}
    try:
        while len(made) * 5 < most:
            path = f"{PREFIX}filler/{uuid.uuid4()}"
            answer = await connection.request("PUT", path, kind)
            if answer.status == 507:
                _says_why(answer)
                return made
            made.append(path)
            for _ in range(max(1, 5 * (1 << 20) // size)):
                while True:
                    answer = await connection.request("POST", path, kind, chance.randbytes(size))
                    if answer.status != 429:
                        break
                    await asyncio.sleep(0.02)
                if answer.status == 507:
                    _says_why(answer)
                    return made
                if answer.status != 204:
                    raise ContradictionError(f"append returned {answer.status}: {answer.body[:300]!r}")
        return made
    finally:
        connection.close()


def _says_why(answer: Answer) -> None:
    if answer.code != "storage_full" or "retry-after" not in answer.headers or b"nothing was stored" not in answer.body:
        raise ContradictionError(f"incomplete 507 response: {answer.headers} {answer.body!r}")


def _full(life: Life) -> None:
    """Check that only writes that consume space are rejected, and that no rejected write was stored."""
    for _ in range(10):
        begun = len(life.history.ops)
        life.load(150)
        if not life._running():
            raise ContradictionError(f"node exited on a full disk: {life.last_words()}")
        refused = [op for op in life.history.ops[begun:] if op.status == 507]
        if wrong := [op for op in refused if not op.body and op.kind != "create"]:
            raise ContradictionError(f"{category(wrong[0])} was rejected on a full disk")
        life.check(send_again=False)
        if refused:
            return
        asyncio.run(_fill(life, 1000))  # RocksDB compaction has freed enough space for small appends.
    raise ContradictionError("no write was rejected on a full disk")


async def _delete(life: Life, paths: list[str]) -> None:
    connection = Connection(*life._address)
    try:
        for path in paths:
            while True:
                answer = await connection.request("DELETE", path)
                if answer.status != 429:
                    break
                await asyncio.sleep(0.02)
            if answer.status not in {204, 404}:
                raise ContradictionError(f"delete on a full disk returned {answer.status}: {answer.body!r}")
    finally:
        connection.close()


async def _room_again(life: Life) -> bool:
    """Return whether the node accepts writes again within ``WAIT`` seconds, without a restart."""
    connection = Connection(*life._address)
    path = f"{PREFIX}filler/again-{uuid.uuid4()}"
    try:
        async with asyncio.timeout(WAIT):
            while True:
                answer = await connection.request("PUT", path, {"content-type": "text/plain"}, b"x")
                if answer.status == 201:
                    return True
                if answer.status not in {429, 507}:
                    raise ContradictionError(f"create returned {answer.status}: {answer.body!r}")
                await asyncio.sleep(0.1)
    except TimeoutError:
        return False
    finally:
        connection.close()
