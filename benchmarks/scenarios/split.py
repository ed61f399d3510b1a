"""Measure the write downtime while one shard with packed chats is split into two.

The chats are those of ``benchmarks.scenarios.packing``, and are written directly to the store of a stopped node.
Encoding each one would take too long, so they repeat a pool of blocks. The store compresses only neighboring values
together, so the repetition does not make it smaller.

The split uses the documented commands, while a writer appends continuously. The downtime lasts from the last append
that the old deployment acknowledged to the first that the new one did. The exit code is 1 if it exceeds the goal.
"""

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from random import Random

import httpx

from benchmarks.loadgen.wrk import LoadError
from benchmarks.scenarios import packing
from benchmarks.scenarios.packing import CHAT_APPENDS, FIRST_WALL_MS, HISTORY_AGE_MS, JSON, report
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import state_machine
from durable_streams_cluster.streams.commands import Append, Create, Pack, Stamp
from durable_streams_cluster.streams.packing import build_pack
from durable_streams_cluster.streams.writes import PutBlock, PutRecord
from tests.support.cluster_process import PORT_STRIDE, free_base_port
from tests.support.generators import run_to_completion
from tests.support.server_process import LISTENERS, LOOPBACK, Server, clean_environment, running

GOAL_S = 120
NEW_SHARDS = 2
POOL_CHATS = 500
FLUSH_CHATS = 2_500
SAMPLED_CHATS = 100
APPEND_INTERVAL_S = 0.02
TEXT = {"content-type": "text/plain"}


def encode_chat(number: int, tokens: list[bytes]) -> Pack:
    """Return the command with which a node would pack a chat."""
    kv = MemoryKv()
    batch = WriteBatch()
    store = StreamStore(kv)
    packing.stage_chat(store, batch, number, tokens)
    commit(kv, store, batch)
    stream = store.committed.find_live(f"history/{number}")
    assert stream is not None
    pack = run_to_completion(build_pack(store.committed, *stream, HISTORY_AGE_MS))
    assert pack is not None
    return pack


def stage_packed_chat(store: StreamStore, batch: WriteBatch, path: str, pack: Pack) -> None:
    """Stage a chat as it is after packing and compaction, without its records and their tombstones."""
    stamp = Stamp(HISTORY_AGE_MS // 2, FIRST_WALL_MS + HISTORY_AGE_MS // 2)
    store.stage(batch, state_machine.apply(store, Create(path, JSON, None, None, False, b"", None), stamp).writes)
    ref = store.find(path)
    assert ref is not None
    for command in (
        Append(path, JSON, bytes(pack.end), False, None, None),
        Pack(path, ref.id, 0, pack.end, pack.block),
    ):
        writes = state_machine.apply(store, command, stamp).writes
        store.stage(batch, [write for write in writes if not isinstance(write, PutRecord | PutBlock)])
    batch.put(ColumnFamily.DATA, keys.extent(ref.slot, store.committed.epoch, ref.id, pack.end), pack.block)


def commit(kv: MemoryKv | RocksKv, store: StreamStore, batch: WriteBatch) -> None:
    applied = store.applied
    store.finish(batch, applied.index, applied.term, HISTORY_AGE_MS, feature_level=applied.feature_level)
    kv.write(batch)
    store.commit()


def load_history(server: Server, chats: int) -> None:
    """Fill the store of a new node with packed chats."""
    packing.initialize_store(server)
    tokens = packing.read_tokens()
    pool = [encode_chat(number, tokens) for number in range(min(chats, POOL_CHATS))]
    report(f"encoded {len(pool)} distinct chats")
    with contextlib.closing(RocksKv.open(server.folder / "data", memory_budget=512 * MIB)) as kv:
        store = StreamStore(kv)
        for first in range(0, chats, FLUSH_CHATS):
            batch = WriteBatch()
            for number in range(first, min(chats, first + FLUSH_CHATS)):
                stage_packed_chat(store, batch, f"history/{number}", pool[number % len(pool)])
            commit(kv, store, batch)
            kv.flush()
            packing.wait_for(lambda: not kv.is_flushing(), "a flush")
            kv.check_health()
    size = sum(file.stat().st_size for file in (server.folder / "data" / "db").glob("*.sst"))
    report(f"loaded {chats:,} chats: {size / 1e6:,.0f} MB, {size / (chats * CHAT_APPENDS):.2f} bytes per append")


def configure_hosts(folder: Path, base_port: int, nodes: int, shards: int) -> list[Server]:
    """Return the hosts of a deployment, without starting them. The others join the first one."""
    hosts: list[Server] = []
    for index in range(nodes):
        name = f"n{index + 1}"
        join = ["--join", f"{LOOPBACK}:{hosts[0].ports['peer']}"] if hosts else []
        host = Server(folder / name, ["--node", name, "--shards", str(shards), *join])
        host.ports = {listener: base_port + PORT_STRIDE * index + offset for offset, listener in enumerate(LISTENERS)}
        hosts.append(host)
    return hosts


def join_hosts(stack: contextlib.ExitStack, hosts: Sequence[Server]) -> None:
    """Start all hosts but the first, and wait until they are voters of every shard."""

    def are_all_voters() -> bool:
        shards = client.get(f"{hosts[0].url}/v1/admin/status").raise_for_status().json()["shards"]
        return all(sum(member["voter"] for member in shard["members"]) == len(hosts) for shard in shards)

    processes = [host.launch() for host in hosts[1:]]
    for process in processes:
        stack.callback(process.terminate)
    for process in processes:
        process.wait_ready(packing.PHASE_TIMEOUT_S)
    with httpx.Client(timeout=30, trust_env=False) as client:
        packing.wait_for(are_all_voters, "the promotion of the new members")


def run_admin(*arguments: str | Path) -> None:
    command = [sys.executable, "-m", "durable_streams_client.cli", "admin", *arguments]
    subprocess.run(command, env=clean_environment(), check=True, timeout=packing.PHASE_TIMEOUT_S)


def read_sample(host: Server, chats: int) -> list[bytes]:
    """Return the contents of the same random chats on every call."""
    sample = Random(0).sample(range(chats), min(chats, SAMPLED_CHATS))
    with httpx.Client(timeout=30, trust_env=False) as client:
        bodies = [client.get(host.stream(f"history/{number}?offset=-1")).content for number in sample]
    if any(len(json.loads(body)) != CHAT_APPENDS for body in bodies):
        raise LoadError("a chat is incomplete")
    return bodies


@contextlib.contextmanager
def running_writer(url: str) -> Iterator[list[float]]:
    """Append continuously as an idempotent producer. Yield the growing list of the acknowledgements' times."""
    acknowledged_s: list[float] = []
    should_stop = threading.Event()

    def write() -> None:
        while not should_stop.wait(APPEND_INTERVAL_S):
            # The server rejects a gap in the sequence, so the writer continues only if the split has lost nothing.
            producer = {"producer-id": "writer", "producer-epoch": "0", "producer-seq": str(len(acknowledged_s))}
            with contextlib.suppress(httpx.TransportError):
                if client.post(url, content=b"x", headers=producer).is_success:
                    acknowledged_s.append(time.monotonic())

    with httpx.Client(headers=TEXT, trust_env=False) as client, ThreadPoolExecutor(1) as executor:
        client.put(url).raise_for_status()
        writer = executor.submit(write)
        try:
            packing.wait_for(lambda: bool(acknowledged_s), "the first append")
            yield acknowledged_s
        finally:
            should_stop.set()
            writer.result()


def measure_split(old: Sequence[Server], new: Sequence[Server], repository: Path, chats: int) -> dict[str, float]:
    """Start the old deployment and split it. Return the seconds that each step adds to the downtime."""
    target = "--target=" + ",".join(f"{LOOPBACK}:{host.ports['grpc']}" for host in old)
    ended_s = {}
    with contextlib.ExitStack() as stack:
        stack.enter_context(running(old[0]))
        join_hosts(stack, old)
        for host in old:
            packing.wait_for_compactions(host)
        sample = read_sample(old[0], chats)
        acknowledged_s = stack.enter_context(running_writer(old[0].stream("live")))
        run_admin("backup", "create", repository, target)

        run_admin("backup", "create", repository, "--final", target)
        ended_s["final backup"] = time.monotonic()
        run_admin("restore", repository, new[0].folder / "data", "--split-into", str(NEW_SHARDS))
        ended_s["restore and split"] = time.monotonic()
        with ThreadPoolExecutor(len(old)) as executor:
            list(executor.map(Server.stop, old))
        ended_s["stop the old nodes"] = time.monotonic()
        old_count = len(acknowledged_s)
        stack.enter_context(running(new[0]))
        ended_s["start the first new node"] = time.monotonic()
        if len(new) > 1:
            join_hosts(stack, new)
            ended_s["join the other nodes"] = time.monotonic()
        run_admin("read-only", "off", target)
        packing.wait_for(lambda: len(acknowledged_s) > old_count, "an append after the split", GOAL_S)
        ended_s["read-only off, until the first append"] = acknowledged_s[old_count]

        if read_sample(new[-1], chats) != sample:
            raise LoadError("the chats differ after the split")
    intervals = pairwise([acknowledged_s[old_count - 1], *ended_s.values()])
    return {step: end_s - start_s for step, (start_s, end_s) in zip(ended_s, intervals, strict=True)}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.split", description=__doc__)
    parser.add_argument("--chats", type=int, default=100_000, help="chats in the history (default %(default)s)")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="members of each shard (default 1)")
    options = parser.parse_args()
    base_port = free_base_port(options.nodes, shards=NEW_SHARDS)
    with tempfile.TemporaryDirectory(prefix="split-") as folder:
        old = configure_hosts(Path(folder, "old"), base_port, options.nodes, 1)
        new = configure_hosts(Path(folder, "new"), base_port, options.nodes, NEW_SHARDS)
        report("loading")
        load_history(old[0], options.chats)
        steps = measure_split(old, new, Path(folder, "backups"), options.chats)
    for step, seconds in steps.items():
        print(f"{seconds:6.1f} s  {step}")
    downtime_s = sum(steps.values())
    print("PASS" if downtime_s < GOAL_S else "FAIL", f"{downtime_s:.1f} s of write downtime (under {GOAL_S})")
    return int(downtime_s >= GOAL_S)


if __name__ == "__main__":
    sys.exit(main())
