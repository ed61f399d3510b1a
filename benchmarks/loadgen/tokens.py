"""The token workload: a wrapper of the C program in ``token_load/``."""

import contextlib
import functools
import json
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.loadgen.histograms import Histogram, measure_means_ms
from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.cases import Measurement
from tests.support.server_process import ROOT

TOKENS_PER_S = 40
"""The token rate of a chat with an HTTP writer."""
BACKEND_TOKENS_PER_S = 100
"""The token rate of a chat that a backend writes."""
TYPESCRIPT_BACKEND = Path(__file__).with_name("backend.mjs")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The loopback addresses and the processes of a running system."""

    port: int
    pids: Sequence[int]
    """The processes whose CPU time is reported: the sum as ``server_cores``, the first as ``server_1_cores``."""
    protocol: str = "http"
    read_port: int | None = None
    """The readers' port, if it differs from the writers'."""
    backend_targets: Sequence[str] = ()
    """If not empty, a backend writes the tokens to these addresses."""
    backend_command: Sequence[str] = (sys.executable, "-m", "benchmarks.loadgen.backend")
    histograms: Mapping[str, Histogram] = field(default_factory=dict)
    """The histograms whose means are reported for the time in which a backend writes tokens, by result key."""

    @property
    def tokens_per_s(self) -> int:
        """The token rate of each chat."""
        return BACKEND_TOKENS_PER_S if self.backend_targets else TOKENS_PER_S


@functools.cache
def build_generator() -> Path:
    """Compile the load generator, once per process, and return its path."""
    program = ROOT / ".cache" / "bench" / "token_load"
    program.parent.mkdir(parents=True, exist_ok=True)
    sources = sorted(Path(__file__).with_name("token_load").glob("*.c"))
    subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-o", program, *sources], check=True)
    return program


def run_chats(
    endpoint: Endpoint, chats: int, seconds: float, *, warm_up_s: float = 1.0, flags: Sequence[str] = ()
) -> Measurement:
    """Run concurrent chats on new streams, and return the generator's results. ``flags`` override its options.

    Raises:
        LoadError: A request failed, or a token was lost, duplicated or reordered.
    """
    prefix = f"chat-{uuid.uuid4().hex[:8]}"
    workload = ["--prefix", prefix, "--chats", str(chats), "--rate", str(endpoint.tokens_per_s)]
    workload += ["--warm-up", str(warm_up_s), "--seconds", str(seconds), "--protocol", endpoint.protocol, *flags]
    command = [str(build_generator()), *workload]
    command += ["--port", str(endpoint.port), "--read-port", str(endpoint.read_port or endpoint.port)]
    command += [f"--server-pid={pid}" for pid in endpoint.pids]
    if endpoint.backend_targets:
        results = _run_with_backend(endpoint, command, workload)
    else:
        with _child(command) as generator:
            results = json.loads(_read_line(generator, "load generator"))
    return {"chats": chats, **results}


def _run_with_backend(endpoint: Endpoint, generator_command: Sequence[str], workload: Sequence[str]) -> Measurement:
    """Run the generator's readers against a backend, and return the results."""
    with _child([*endpoint.backend_command, *workload, *endpoint.backend_targets]) as backend:
        with _child([*generator_command, f"--writer-pid={backend.pid}"]) as generator:
            _connect_readers(backend, generator)
            with measure_means_ms(endpoint.histograms) as means_ms:
                _start_together(backend, generator)
                results: Measurement = json.loads(_read_line(generator, "load generator"))
        # Let the backend end its responses. If it were killed, their leases would expire during the next trial.
        backend.communicate()
    return results | means_ms


@contextlib.contextmanager
def _child(command: Sequence[str]) -> Iterator[subprocess.Popen[str]]:
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


def _read_line(child: subprocess.Popen[str], role: str) -> str:
    """Return a child's next output line. The children have their own timeouts, so this call needs none."""
    assert child.stdout is not None
    line: str = child.stdout.readline()
    if not line:
        raise LoadError(f"the {role} exited with code {child.wait()}; its standard error has the cause")
    return line


def _connect_readers(backend: subprocess.Popen[str], generator: subprocess.Popen[str]) -> None:
    """Pass the backend's stream names to the generator, and wait for its readers."""
    print(_read_line(backend, "backend"), file=generator.stdin, flush=True)
    _read_line(generator, "load generator")


def _start_together(backend: subprocess.Popen[str], generator: subprocess.Popen[str]) -> None:
    """Send the first due time to both processes."""
    start_s = time.monotonic() + 0.01
    for child in (backend, generator):
        print(start_s, file=child.stdin, flush=True)
