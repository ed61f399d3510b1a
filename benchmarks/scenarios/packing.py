"""Measure chat history before and after packing: disk space, catch-up time, read cost, and the effect on live chats.

The history is written directly to the store of a stopped node, because real chats would take hours. Every token is a
separate record with its own times. The tokens are the words and punctuation marks of this project's documentation.
No passage repeats within a chat, and each chat is compressed on its own.

A real node then packs the history and reclaims the space. The exit code is 1 if a goal is missed. With fewer than
about 3,000 chats, fixed costs distort the results: up to 3 MB of Raft log, and the startup time of the new member.
"""

import argparse
import contextlib
import http.client
import json
import os
import re
import shutil
import statistics
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple
from zlib import crc32

from benchmarks.loadgen.tokens import Endpoint, run_chats
from benchmarks.loadgen.wrk import LoadError
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import state_machine
from durable_streams_cluster.streams.commands import Append, Create, Stamp
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.writes import PutRecord
from tests.support.server_process import LOOPBACK, ROOT, Server, cpu_s, running

RESPONSES = 4
RESPONSE_TOKENS = 500
CHAT_APPENDS = RESPONSES * RESPONSE_TOKENS
MEAN_INTERVAL_MS = 25
HISTORY_AGE_MS = 86_400_000
FIRST_WALL_MS = 1_700_000_000_000
JSON = "application/json"
SAMPLED_CHATS = 500
LIVE_CHATS = 500
"""Enough live chats to saturate a node, as in the ``throughput`` row of the benchmark suite."""
PHASE_TIMEOUT_S = 900
RECLAIM_TIMEOUT_S = 75


class Costs(NamedTuple):
    """The costs of the history in one form, and a checksum of the chats that were read."""

    bytes_per_append: float
    read_cpu_ms: float
    catch_up_s: float
    checksum: int


def report(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def read_tokens() -> list[bytes]:
    """Return the prose of the documentation as JSON strings of one token each."""
    pages = [page.read_text() for page in sorted((ROOT / "docs").rglob("*.md"))]
    text = re.sub(r"```.*?```|\]\(.*?\)|[\[`]", "", "\n".join(pages), flags=re.DOTALL)
    lines = dict.fromkeys(line for line in text.splitlines() if line[:1].isalpha())
    return [json.dumps(token).encode() for token in re.findall(r" ?(?:\w+|\S)", " ".join(lines))]


def stage_chat(store: StreamStore, batch: WriteBatch, number: int, tokens: list[bytes]) -> None:
    """Stage one chat. For speed, the state machine applies it as one append, whose record is then split."""
    rng = Random(number)
    path = f"history/{number}"
    now_ms = 100.0 * number
    wall_offset_ms = FIRST_WALL_MS + rng.random()  # The two clocks do not tick at the same instant.
    create = Create(path, JSON, None, None, False, b"", None)
    store.stage(batch, state_machine.apply(store, create, Stamp(int(now_ms), int(now_ms + wall_offset_ms))).writes)
    ref = store.find(path)
    assert ref is not None
    first = number * CHAT_APPENDS % (len(tokens) - CHAT_APPENDS)
    position = 0
    puts = []
    for start in range(first, first + CHAT_APPENDS, RESPONSE_TOKENS):
        template = b'{"type":"text-delta","id":"%b","delta":%%b}' % rng.randbytes(8).hex().encode()
        now_ms += rng.uniform(5_000, 60_000)
        for token in tokens[start : start + RESPONSE_TOKENS]:
            body = template % token
            position += len(body)
            now_ms += rng.expovariate(1 / MEAN_INTERVAL_MS)
            puts.append(PutRecord(ref, Record(position, body), int(now_ms), int(now_ms + wall_offset_ms)))
    append = Append(path, JSON, b"".join([put.record.body for put in puts]), False, None, None)
    writes = state_machine.apply(store, append, Stamp(puts[-1].at, puts[-1].wall_ms)).writes
    store.stage(batch, [*puts, *(write for write in writes if not isinstance(write, PutRecord))])


def initialize_store(server: Server) -> None:
    """Create a store with a compacted log. A new member then needs a snapshot, which includes data loaded offline."""
    with running(server):
        while read_metric(server, "raft_log_first_index") <= 1:
            for method, body in (("PUT", bytes(MIB)), ("DELETE", None)):
                urllib.request.urlopen(urllib.request.Request(server.stream("filler"), body, method=method)).close()


def load_history(server: Server, max_chats: int, max_seconds: float) -> int:
    """Fill the store with chats that are about a day old, and return their number."""
    initialize_store(server)
    tokens = read_tokens()
    chats = 0
    deadline = time.monotonic() + max_seconds
    with contextlib.closing(RocksKv.open(server.folder / "data", memory_budget=512 * MIB)) as kv:
        store = StreamStore(kv)
        applied = store.applied
        while chats < max_chats and time.monotonic() < deadline:
            batch = WriteBatch()
            stage_chat(store, batch, chats, tokens)
            store.finish(batch, applied.index, applied.term, HISTORY_AGE_MS, feature_level=applied.feature_level)
            kv.write(batch)
            store.commit()
            chats += 1
            if chats % 125 == 0:  # About as often as a node flushes.
                kv.flush()
                kv.check_health()
            if chats % 2_000 == 0:
                report(f"loaded {chats:,} chats")
    return chats


def read_metric(server: Server, name: str) -> float:
    with urllib.request.urlopen(f"{server.ops_url}/metrics", timeout=30) as response:
        return float(re.findall(rf"^durable_streams_{name} (\S+)", response.read().decode(), re.MULTILINE)[0])


def wait_for(condition: Callable[[], bool], description: str, timeout_s: float = PHASE_TIMEOUT_S) -> float:
    """Poll until the condition holds, and return the elapsed seconds."""
    started = time.monotonic()
    while not condition():
        if time.monotonic() - started > timeout_s:
            raise LoadError(f"timed out waiting for {description}")
        time.sleep(0.2)
    return time.monotonic() - started


def pid_of(server: Server) -> int:
    assert server.process is not None
    return server.process.pid


def wait_for_compactions(server: Server) -> None:
    """Wait until the node uses almost no CPU time."""

    def is_idle() -> bool:
        before_s = cpu_s(pid_of(server))
        time.sleep(2)
        return cpu_s(pid_of(server)) - before_s < 0.15

    wait_for(is_idle, "the end of compactions")


@contextlib.contextmanager
def running_copy(server: Server, pack_after: str, **settings: str) -> Iterator[Server]:
    """Run a node on a temporary copy of a stopped node's data. Table files are immutable, so they are shared."""

    def copy_file(source: str, target: str) -> None:
        if source.endswith(".sst"):
            os.link(source, target)
        else:
            shutil.copy(source, target)

    with tempfile.TemporaryDirectory(dir=server.folder) as folder:
        copy = Server(Path(folder), pack_after=pack_after, **settings)
        copy.ports = server.ports
        ignore = shutil.ignore_patterns("ballast")
        shutil.copytree(server.folder / "data", copy.folder / "data", copy_function=copy_file, ignore=ignore)
        with running(copy):
            yield copy
            copy.kill()


def measure_reads(server: Server, chats: int) -> tuple[float, int]:
    """Read a sample of the chats once each. Return the node's CPU milliseconds per chat, and a checksum."""
    sample = Random(0).sample(range(chats), min(chats, SAMPLED_CHATS))
    before_s = cpu_s(pid_of(server))
    checksum = 0
    with contextlib.closing(http.client.HTTPConnection(LOOPBACK, server.ports["http"])) as connection:
        for number in sample:
            connection.request("GET", f"/v1/stream/history/{number}?offset=-1")
            body = connection.getresponse().read()
            if len(json.loads(body)) != CHAT_APPENDS:
                raise LoadError(f"chat {number} is incomplete: {body[:200]!r}")
            checksum = crc32(body, checksum)
    return 1000 * (cpu_s(pid_of(server)) - before_s) / len(sample), checksum


def measure_catch_up(leader: Server, chats: int) -> float:
    """Return the seconds from the launch of a new member until it has applied the whole history."""
    arguments = ["--node", "n2", "--join", f"{LOOPBACK}:{leader.ports['peer']}"]
    member = Server(leader.folder / "member", arguments, pack_after="off")
    index = read_metric(leader, "raft_applied_index")

    def has_caught_up() -> bool:
        if not process.running:
            raise LoadError(f"the new member exited: {process.stderr[-2000:]}")
        try:
            return read_metric(member, "raft_applied_index") >= index
        except OSError, IndexError:  # The member is still starting.
            return False

    process = member.launch()
    try:
        elapsed_s = wait_for(has_caught_up, "the new member")
        process.wait_ready()
        urllib.request.urlopen(member.stream(f"history/{chats - 1}")).close()
        return elapsed_s
    finally:
        member.kill()


def measure_costs(server: Server, chats: int, label: str) -> Costs:
    """Measure the history of a running node, and stop the node."""
    wait_for_compactions(server)
    files = [file for file in (server.folder / "data" / "db").iterdir() if file.suffix in (".sst", ".blob", ".log")]
    bytes_per_append = sum(file.stat().st_size for file in files) / (chats * CHAT_APPENDS)
    report(f"{label}: {bytes_per_append:.2f} bytes per append in table, blob and WAL files")
    server.stop()
    with running_copy(server, "off") as copy:
        wait_for_compactions(copy)
        read_cpu_ms, checksum = measure_reads(copy, chats)
        report(f"{label}: {read_cpu_ms:.2f} ms of CPU to read a chat")
        catch_up_s = measure_catch_up(copy, chats)
        report(f"{label}: {catch_up_s:.1f} s for a new member to catch up")
    return Costs(bytes_per_append, read_cpu_ms, catch_up_s, checksum)


def measure_throughput(server: Server, chats: int, rounds: int, seconds: float) -> float:
    """Return the median throughput of live chats while the history is packed, relative to that without packing."""
    rates: dict[str, list[float]] = {"off": [], "1h": []}
    for number in range(rounds):
        for pack_after in sorted(rates, reverse=number % 2 == 0):
            with running_copy(server, pack_after) as copy:
                started = time.monotonic()
                result = run_chats(Endpoint(copy.ports["http"], [pid_of(copy)]), LIVE_CHATS, seconds, warm_up_s=2)
                packed = read_metric(copy, "packed_blocks_total") if pack_after != "off" else 0
                packed_per_s = packed * CHAT_APPENDS / (time.monotonic() - started)
            if packed >= chats:
                raise LoadError("the backlog did not last for a whole round; raise --chats or lower --seconds")
            rates[pack_after].append(result["appends_per_s"])
            report(
                f"round {number + 1}, pack-after={pack_after}: {result['appends_per_s']:,.0f} live appends/s, "
                f"p99 {result['p99_ms']:.0f} ms, {packed_per_s:,.0f} appends/s packed"
            )
    without, during = map(statistics.median, rates.values())
    report(f"median live appends/s: {without:,.0f} without packing, {during:,.0f} with a backlog")
    return during / without


def pack_history(server: Server, chats: int) -> None:
    """Wait until a running node has packed every chat and reclaimed the space of the records."""
    elapsed_s = wait_for(lambda: read_metric(server, "packed_blocks_total") >= chats, "packing")
    report(f"an idle node packed {chats * CHAT_APPENDS / elapsed_s:,.0f} appends/s, for {elapsed_s:.0f} s")
    report(f"the packer took {1000 * read_metric(server, 'packer_seconds_total') / chats:.1f} ms per chat")
    report(f"before the end of reclamation: {measure_reads(server, chats)[0]:.2f} ms of CPU to read a chat")
    with contextlib.suppress(LoadError):  # Files with little dead data are not compacted. They count as they are.
        wait_for(lambda: read_metric(server, "store_dead_bytes") == 0, "reclamation", RECLAIM_TIMEOUT_S)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.packing", description=__doc__)
    parser.add_argument("--chats", type=int, default=10_000, help="chats in the history (default %(default)s)")
    parser.add_argument("--load-seconds", type=float, default=600, help="time limit for loading (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of live chats; 0 skips them (default 3)")
    parser.add_argument("--seconds", type=float, default=15, help="length of a round (default %(default)s)")
    options = parser.parse_args()
    goals = {}
    with tempfile.TemporaryDirectory(prefix="packing-") as folder:
        server = Server(Path(folder), pack_after="off")
        report("loading")
        chats = load_history(server, options.chats, options.load_seconds)
        report(f"the history has {chats:,} chats of {CHAT_APPENDS:,} appends")
        with running(server):
            before = measure_costs(server, chats, "unpacked")
        with running_copy(server, "1h") as copy:
            pack_history(copy, chats)
            after = measure_costs(copy, chats, "packed")
        if options.rounds:
            share = measure_throughput(server, chats, options.rounds, options.seconds)
            goals[f"live chats keep {share:.0%} of their throughput (at least 85%)"] = share >= 0.85
    speedup = before.catch_up_s / after.catch_up_s
    read_share = after.read_cpu_ms / before.read_cpu_ms
    goals |= {
        f"{after.bytes_per_append:.2f} bytes per append (at most 7)": after.bytes_per_append <= 7,
        f"a new member catches up {speedup:.1f} times as fast (at least 10)": speedup >= 10,
        f"a read takes {read_share:.0%} of the CPU time (at most a third)": read_share <= 1 / 3,
        "reads return the same bytes": before.checksum == after.checksum,
    }
    for goal, is_met in goals.items():
        print("PASS" if is_met else "FAIL", goal)
    return int(not all(goals.values()))


if __name__ == "__main__":
    sys.exit(main())
