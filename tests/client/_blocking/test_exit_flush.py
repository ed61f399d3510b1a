"""The flush of blocking producers when the process exits."""

import subprocess
import sys
from uuid import uuid4

import pytest

from durable_streams_client import sync

pytestmark = pytest.mark.integration

PRELUDE = """
import asyncio, atexit, multiprocessing, os, sys, threading
from durable_streams_client import Client, ProducerConfig, sync

client = sync.Client(sys.argv[1])
stream = client.stream(sys.argv[2], content_type="text/plain")

def append(text):
    producer = stream.producer(config=ProducerConfig(linger_s=3600))
    producer.append(text)
    return producer

def append_after_main_thread():
    threading.main_thread().join()
    append("b")
"""


def run_program(target, source, *, is_closed=False):
    """Return the program's standard error, and the text and the head of its stream."""
    with sync.Client(target) as client:
        stream = client.stream(f"exit/{uuid4()}", content_type="text/plain")
        stream.create(closed=is_closed)
        # A host name needs a lookup, which normally runs in a new thread.
        command = [sys.executable, "-c", PRELUDE + source, target.replace("127.0.0.1", "localhost"), stream.path]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        return result.stderr, stream.read_all().data.decode(), stream.head()


def test_exit_flushes_and_leaves_stream_open(target):
    stderr, text, head = run_program(target, "append('a'); append('x').abort()")
    assert (stderr, text, head.closed) == ("", "a", False)


@pytest.mark.parametrize("target", ["http"], indirect=True)
@pytest.mark.parametrize(
    ("source", "expected"),
    [
        pytest.param("append('a'); threading.Thread(target=append_after_main_thread).start()", "ab", id="thread"),
        pytest.param("threading.Thread(target=append_after_main_thread).start()", "b", id="first call in thread"),
        pytest.param("multiprocessing.get_context('fork').Process(target=append, args=['c']).start()", "c", id="child"),
        pytest.param("append('a')\nif os.fork(): os.wait()", "a", id="parent's records once"),
        pytest.param("append('a')\nif os.fork(): os.wait(); os._exit(0)", "", id="parent's records not from child"),
        pytest.param("append('a'); 1 / 0", "a", id="uncaught exception"),
    ],
)
def test_exit_flushes_records_of_own_process(target, source, expected):
    stderr, text, _ = run_program(target, source)
    assert text == expected
    assert "record(s)" not in stderr


@pytest.mark.parametrize("target", ["http"], indirect=True)
@pytest.mark.parametrize(
    "source",
    [
        "append('a'); raise KeyboardInterrupt",
        "append('a'); atexit.register(client.close); raise KeyboardInterrupt",
        "append('a')\ntry: raise KeyboardInterrupt\nfinally: client.close()",
    ],
)
def test_exit_after_ctrl_c_only_warns(target, source):
    stderr, text, _ = run_program(target, source)
    assert text == ""
    assert stderr.count("1 record(s) were not acknowledged") == 1


@pytest.mark.parametrize("target", ["http"], indirect=True)
def test_exit_logs_failure_once(target):
    stderr, _, _ = run_program(target, "append('a')", is_closed=True)
    [line] = stderr.splitlines()
    assert line.startswith("failed to flush at exit")
    assert "1 record(s) were not acknowledged" in line


@pytest.mark.parametrize("target", ["http"], indirect=True)
def test_exit_warns_about_unclosed_asyncio_client(target):
    source = """
async def main():
    handle = Client(sys.argv[1]).stream(sys.argv[2], content_type="text/plain")
    await handle.producer(config=ProducerConfig(linger_s=3600)).append("a")

asyncio.run(main())
"""
    stderr, _, _ = run_program(target, source)
    assert "1 record(s) were not acknowledged" in stderr
