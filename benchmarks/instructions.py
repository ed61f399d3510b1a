"""Count the server's instructions per request with Callgrind, and compare them with the budgets.

Unlike a time, an instruction count hardly depends on the machine or its load, so it shows a regression of a few
percent. It covers all threads, but not the kernel. It does depend on the builds of Python and of the libraries, so
compare only counts from one environment. The exit status is 1 if a count exceeds its budget by more than 5 %.
"""

import argparse
import asyncio
import contextlib
import json
import os
import re
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from http.client import HTTPResponse
from pathlib import Path

from benchmarks.loadgen.pipelined import encode_request
from benchmarks.systems.base import SystemUnderTest
from durable_streams_client import Client, Producer
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, ROOT, Process, Server

BUDGETS = Path(__file__).with_name("instruction_budgets.json")
PASSIVE_FOLLOWER = Path(__file__).with_name("systems") / "passive_follower.py"
TOLERANCE = 0.05
BODY = b"x" * 100
BATCH_SIZE = 64
TRIALS = 3
TIMEOUT_S = 300


@dataclass(frozen=True, slots=True)
class Workload:
    """Rounds of requests. In a round, each connection sends one request for its own stream."""

    connections: int
    rounds: int
    method: str = "POST"
    has_live_readers: bool = False
    uses_gateway: bool = False
    is_replicated: bool = False
    """Whether SDK producers write to three nodes, with the readers at a gateway. Only the leader is counted."""


WORKLOADS = {
    "lone-append": Workload(1, 600),
    "batched-append": Workload(BATCH_SIZE, 10),
    "delivered-append": Workload(BATCH_SIZE, 10, has_live_readers=True),
    "read-1kb": Workload(1, 2000, method="GET"),
    "routed-append": Workload(BATCH_SIZE, 10, uses_gateway=True),
    "leader-append": Workload(BATCH_SIZE, 10, is_replicated=True),
}


class PassiveFollower(Server):
    """A node that never starts an election."""

    def command(self) -> list[str]:
        command = super().command()
        return [sys.executable, "-P", str(PASSIVE_FOLLOWER), *command[command.index("serve") :]]


def launch(server: Server, checkout: Path, wrapper: Sequence[str] = ()) -> Process:
    """Start a server from the source in ``checkout``, without waiting for it to be ready."""
    source = os.pathsep.join(str(checkout / part) for part in ("cluster", "client", "proto"))
    environment = server.environment() | {"PYTHONPATH": source, "PYTHONHASHSEED": "0"}
    return Process([*wrapper, *server.command()], environment, server.folder, server.folder / "stderr.log")


class CountedProcess:
    """A server under Callgrind."""

    def __init__(self, server: Server, checkout: Path) -> None:
        self._output = server.folder / "callgrind.out"
        self._dumps = 0
        valgrind = ["valgrind", "--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={self._output}"]
        self.process = launch(server, checkout, valgrind)

    def control(self, option: str) -> None:
        subprocess.run(["callgrind_control", option, str(self.process.pid)], check=True, capture_output=True)

    def take_count(self) -> int:
        """Return the number of instructions since the previous call."""
        self.control("--dump")
        self._dumps += 1
        profile = Path(f"{self._output}.{self._dumps}").read_text()
        return int(re.findall(r"^totals: (\d+)", profile, re.MULTILINE)[0])


@contextlib.contextmanager
def running_counted(server: Server, checkout: Path) -> Iterator[CountedProcess]:
    counted = CountedProcess(server, checkout)
    try:
        counted.process.wait_ready(TIMEOUT_S)
        counted.control("--instr=on")
        yield counted
    finally:
        counted.process.kill()


def connect(stack: contextlib.ExitStack, port: int) -> socket.socket:
    return stack.enter_context(socket.create_connection((LOOPBACK, port), TIMEOUT_S))


def read_until(connection: socket.socket, marker: bytes) -> None:
    received = b""
    while marker not in received:
        if not (data := connection.recv(65_536)):
            raise ConnectionError(f"the server closed a live read after {received[-200:]!r}")
        received += data


def start_reader(stack: contextlib.ExitStack, port: int, path: str) -> socket.socket:
    reader = connect(stack, port)
    reader.sendall(f"GET /v1/stream/{path}?offset=-1&live=sse HTTP/1.1\r\nhost: a\r\n\r\n".encode())
    read_until(reader, b"upToDate")
    return reader


def prepare_http(stack: contextlib.ExitStack, name: str, entry: Server, entry_pid: int) -> Callable[[], None]:
    """Create the streams and connections of a workload, and return a function that runs all its rounds."""
    workload = WORKLOADS[name]
    system = SystemUnderTest(name, entry)
    encoded = []
    readers = []
    for index in range(workload.connections):
        path = f"{name}/{index}"
        system.create(path, "text/plain")
        if workload.method == "GET":
            system.append(path, b"x" * 1024)
            request = f"GET /v1/stream/{path}?offset=-1 HTTP/1.1\r\nhost: a\r\n\r\n".encode()
        else:
            request = encode_request("POST", f"/v1/stream/{path}", "text/plain", BODY)
        encoded.append(request)
        if workload.has_live_readers:
            readers.append(start_reader(stack, system.port, path))
    requests = {connect(stack, system.port): request for request in encoded}  # Last, because idle ones time out.

    def run() -> None:
        for _ in range(workload.rounds):
            # The server finds all requests waiting, so that the size of a batch does not depend on scheduling.
            with paused(entry_pid) if workload.connections > 1 else contextlib.nullcontext():
                for connection, request in requests.items():
                    connection.sendall(request)
            for connection in requests:
                with HTTPResponse(connection) as response:
                    response.begin()
                    body = response.read()
                if response.status not in (200, 204):
                    raise ConnectionError(f"{name}: HTTP {response.status}: {body[:200]!r}")
            for reader in readers:
                read_until(reader, BODY)

    return run


def prepare_producers(stack: contextlib.ExitStack, name: str, leader: Server, gateway: Server) -> Callable[[], None]:
    """Create the streams, producers and readers of a workload, and return a function that runs all its rounds."""
    workload = WORKLOADS[name]
    paths = [f"{name}/{index}" for index in range(workload.connections)]
    runner = stack.enter_context(asyncio.Runner())
    client = Client([grpc_target(leader)])
    stack.callback(lambda: runner.run(client.aclose()))

    async def create_producer(path: str) -> Producer:
        stream = client.stream(path)
        await stream.create(content_type="application/json")
        return stream.producer()

    producers = [runner.run(create_producer(path)) for path in paths]
    readers = [start_reader(stack, gateway.ports["http"], path) for path in paths]

    async def append_to_all() -> None:
        # The appends are queued in one iteration of the event loop, so they share one gRPC message and one log entry.
        await asyncio.gather(*[await producer.append(BODY.decode()) for producer in producers])

    def run() -> None:
        for _ in range(workload.rounds):
            runner.run(append_to_all())
            for reader in readers:
                read_until(reader, BODY)
        with urllib.request.urlopen(f"{leader.ops_url}/readyz?verbose", timeout=TIMEOUT_S) as response:
            if b"leader: leader in term" not in response.read():
                raise RuntimeError(f"{name}: the counted node lost its leadership; run again on a less busy machine")

    return run


def grpc_target(node: Server) -> str:
    return f"{LOOPBACK}:{node.ports['grpc']}"


@contextlib.contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        os.waitpid(pid, os.WUNTRACED)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def count(processes: Sequence[CountedProcess], action: Callable[[], object]) -> tuple[int, float]:
    """Return the instructions of all processes during ``action``, and the duration in seconds."""
    for process in processes:
        process.take_count()
    started_s = time.monotonic()
    action()
    return sum(process.take_count() for process in processes), time.monotonic() - started_s


def count_idle_per_s(processes: Sequence[CountedProcess]) -> float:
    """Return the instructions per second of processes that get no requests."""
    idle_count, idle_s = count(processes, lambda: time.sleep(5))
    return idle_count / idle_s


def measure(name: str, processes: Sequence[CountedProcess], run: Callable[[], None], idle_per_s: float) -> int:
    """Return the median instructions per request of ``run``, which has already run once."""
    workload = WORKLOADS[name]
    trials = [count(processes, run) for _ in range(TRIALS)]
    # Timers fire by the clock, which Callgrind does not slow down, so their share would depend on the machine.
    total = statistics.median(busy_count - idle_per_s * busy_s for busy_count, busy_s in trials)
    return round(total / (workload.connections * workload.rounds))


def measure_http(name: str, entry: Server, processes: Sequence[CountedProcess]) -> int:
    """Measure a workload of HTTP requests. The last process is the one that receives them."""
    idle_per_s = count_idle_per_s(processes)
    with contextlib.ExitStack() as stack:
        run = prepare_http(stack, name, entry, processes[-1].process.pid)
        run()  # The interpreter specializes its bytecode, and caches fill.
        return measure(name, processes, run, idle_per_s)


def measure_leader(name: str, checkout: Path, directory: Path) -> int:
    """Measure the leader of three nodes. The followers and the gateway run without Callgrind."""
    leader = Server(directory / "leader")
    followers = [PassiveFollower(directory / "follower1"), PassiveFollower(directory / "follower2")]
    nodes = [leader, *followers]
    members = ",".join(f"{node.folder.name}={LOOPBACK}:{node.ports['peer']}" for node in nodes)
    for node in nodes:
        node.arguments += ["--node", node.folder.name, "--initial-cluster", members]
    targets = [grpc_target(node) for node in nodes]
    with contextlib.ExitStack() as stack:
        for follower in followers:
            stack.callback(launch(follower, checkout).kill)
        counted = stack.enter_context(running_counted(leader, checkout))
        # On a busy machine, the trials outlast the default lifetime of an SSE response.
        gateway = GatewayServer(directory / "gateway", targets, ["--sse-lifetime", "1h"])
        gateway_process = launch(gateway, checkout)
        stack.callback(gateway_process.kill)
        gateway_process.wait_ready(TIMEOUT_S)
        run = prepare_producers(stack, name, leader, gateway)
        run()  # This also lets the cluster finish starting, which would otherwise count as idle work.
        return measure(name, [counted], run, count_idle_per_s([counted]))


def measure_all(names: Sequence[str], checkout: Path, directory: Path) -> Iterator[tuple[str, int]]:
    single_node_names = [name for name in names if not WORKLOADS[name].is_replicated]
    if single_node_names:
        yield from measure_single_node(single_node_names, checkout, directory)
    for name in names:
        if WORKLOADS[name].is_replicated:
            yield name, measure_leader(name, checkout, directory / name)


def measure_single_node(names: Sequence[str], checkout: Path, directory: Path) -> Iterator[tuple[str, int]]:
    node = Server(directory / "node")
    with running_counted(node, checkout) as counted_node:
        for name in names:
            if WORKLOADS[name].uses_gateway:
                gateway = GatewayServer(directory / name, [grpc_target(node)])
                with running_counted(gateway, checkout) as counted_gateway:
                    yield name, measure_http(name, gateway, [counted_node, counted_gateway])
            else:
                yield name, measure_http(name, node, [counted_node])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="the workloads to run")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="measure the server of another checkout")
    parser.add_argument("--record", action="store_true", help=f"store the counts as the budgets, in {BUDGETS.name}")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the profiles here, for callgrind_annotate")
    options = parser.parse_args()
    budgets = json.loads(BUDGETS.read_text())
    counts = {}
    print("| Workload | Instructions per request | Budget | Change |\n|---|--:|--:|--:|")
    with tempfile.TemporaryDirectory(prefix="durable-streams-") as scratch:
        directory = Path(options.keep or scratch).resolve()
        for name, instructions in measure_all(options.only, options.checkout.resolve(), directory):
            counts[name] = instructions
            budget = budgets["instructions"][name]
            print(f"| {name} | {instructions:,} | {budget:,} | {instructions / budget - 1:+.1%} |", flush=True)
    if options.record:
        recorded = {"python": sys.version, "instructions": budgets["instructions"] | counts}
        BUDGETS.write_text(json.dumps(recorded, indent=2) + "\n")
        return 0
    if budgets["python"] != sys.version:
        print(f"The budgets were recorded with another build of Python: {budgets['python']}", file=sys.stderr)
    exceeded = [name for name in counts if counts[name] > budgets["instructions"][name] * (1 + TOLERANCE)]
    if exceeded:
        print(f"Over budget: {', '.join(exceeded)}. If the cost is intended, run again with --record.", file=sys.stderr)
    return 1 if exceeded else 0


if __name__ == "__main__":
    sys.exit(main())
