"""SIGTERM ends a server process, whatever hangs in it."""

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

SCRIPT = """
import asyncio, ctypes, logging, sys, threading
from durable_streams_cluster.cli import process
from durable_streams_cluster.common.threads import BlockingRunner, compute
from durable_streams_cluster.config.node import Config

hang = threading.Event().wait

async def main(config, stopping, on_ready):
    on_ready("ready")
    match sys.argv[1]:
        case "loop":
            hang()
        case "gil":
            libc = ctypes.PyDLL(None)  # Its calls hold the GIL, like a write to RocksDB.
            sys.stdout.drain()
            sys.setswitchinterval(1000)
            libc.write(1, b"frozen\\n", 7)
            while True:
                libc.pause()
        case "drain":
            await asyncio.Event().wait()
        case "pool":
            asyncio.ensure_future(compute(hang))
        case "call":
            asyncio.ensure_future(BlockingRunner("hanging", None).run(hang))
        case "log":
            for _ in range(2000):
                logging.error("x" * 1000)
    await asyncio.sleep(0)
    await stopping.wait()

process.EXIT_GRACE_S = float(sys.argv[2])
sys.exit(process.serve(Config.load({"drain-timeout": "1s"}, {}, None), main, has_store=False))
"""


def terminate(hang: str, grace_s: float) -> tuple[int, str]:
    """Send SIGTERM to a server that hangs. Return its exit code and its log, which is not read before the exit."""
    command = [sys.executable, "-c", SCRIPT, hang, str(grace_s)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        assert server.stderr is not None
        try:
            assert server.stdout.readline() == "ready\n"
            if hang == "gil":
                assert server.stdout.readline() == "frozen\n"
            server.send_signal(signal.SIGTERM)
            return server.wait(60), server.stderr.read()
        finally:
            server.kill()


@pytest.mark.parametrize("hang", ["loop", "drain", "pool"])
def test_exits_at_the_deadline_and_logs_why(hang: str) -> None:
    code, log = terminate(hang, grace_s=0)
    assert code == 1
    assert "shutdown did not finish in time" in log


@pytest.mark.parametrize("hang", ["call", "log"])
def test_hung_call_or_full_log_pipe_does_not_prevent_a_clean_exit(hang: str) -> None:
    code, _ = terminate(hang, grace_s=60)
    assert code == 0


@pytest.mark.nightly(part="failover")
@pytest.mark.skipif(sys.platform != "linux", reason="needs SIGIO for a pipe")
def test_exits_although_a_hung_call_holds_the_gil() -> None:
    code, _ = terminate("gil", grace_s=0)
    assert code == signal.SIGALRM
