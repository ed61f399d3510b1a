"""Programs that fork or monkey-patch. Usage: ``programs.py NAME GRPC_TARGET URL STREAM [ARGUMENT...]``.

Each one appends to a JSON stream, and fails if an assertion does. They import the SDK late, because the order of the
import and the monkey patching matters.
"""

import asyncio
import concurrent.futures
import contextlib
import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

NAME, GRPC_TARGET, URL, STREAM, *ARGUMENTS = sys.argv[1:]
HANG_TIMEOUT_S = 60


def connect(target: str) -> Any:
    from durable_streams_client import sync

    return sync.Client(target)


@cache
def shared_stream() -> Any:
    return connect(URL).stream(STREAM)


@contextlib.contextmanager
def raises(text: str) -> Iterator[None]:
    message = "no error"
    try:
        yield
    except Exception as error:
        message = str(error)
    assert text in message, message


def run_in_child(function: Callable[[], object]) -> None:
    """Call a function in a forked child, which then exits normally and so runs its finalizers."""
    pid = os.fork()
    if pid == 0:
        signal.alarm(HANG_TIMEOUT_S)
        function()
        sys.exit()
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


def append(number: int) -> None:
    shared_stream().append(number)


def pool(start_method: str) -> None:
    append(0)
    with multiprocessing.get_context(start_method).Pool(2) as workers:
        workers.map(append, range(1, 5))
    append(5)


def inherited_objects() -> None:
    from durable_streams_client import ProducerConfig

    stream = shared_stream()
    stream.append(0)
    closed = connect(URL)
    closed.close()
    with stream.producer(config=ProducerConfig(linger_s=3600)) as producer, stream.consume() as consumer:
        next(iter(consumer))
        ack = producer.append(1)

        def child() -> None:
            for call in (lambda: producer.append(-1), producer.flush, ack.result, lambda: next(iter(consumer))):
                with raises("created in another process"):
                    call()
            with raises("was closed"):
                closed.stream(STREAM).head()
            stream.append(2)
            run_in_child(lambda: stream.append(3))

        run_in_child(child)
    stream.append(4)


def asyncio_client() -> None:
    from durable_streams_client import Client

    stream = Client(URL).stream(STREAM)

    async def prepare() -> tuple[Any, Any]:
        await stream.append(0)
        consumer = stream.consume()
        await anext(aiter(consumer))
        return stream.producer(), consumer

    async def child() -> None:
        with raises("created in another process"):
            await producer.append(-1)
        with raises("created in another process"):
            await anext(aiter(consumer))
        await stream.append(1)

    loop = asyncio.new_event_loop()
    producer, consumer = loop.run_until_complete(prepare())
    run_in_child(lambda: asyncio.run(child()))
    loop.run_until_complete(stream.append(2))


def fork_during_calls() -> None:
    stream = shared_stream()
    stopped = threading.Event()

    def read() -> None:
        while not stopped.is_set():
            stream.head()

    with concurrent.futures.ThreadPoolExecutor() as executor:
        readers = [executor.submit(read) for _ in range(2)]
        for number in range(10):
            child = multiprocessing.get_context("fork").Process(target=append, args=(number,), daemon=True)
            child.start()
            child.join()
        stopped.set()
    for reader in readers:
        reader.result()


def grpc_unused_in_parent() -> None:
    stream = connect(GRPC_TARGET).stream(STREAM)
    run_in_child(lambda: stream.append(0))
    run_in_child(lambda: stream.append(1))
    stream.append(2)


def grpc_used_in_parent(state: str) -> None:
    from durable_streams_client.admin import Admin

    client = connect(GRPC_TARGET)
    client.stream(STREAM).append(0)
    if state == "closed":
        client.close()

    def child() -> None:
        with raises("HTTP URL"):
            connect(GRPC_TARGET).stream(STREAM).head()
        with raises("HTTP URL" if state == "open" else "was closed"):
            client.stream(STREAM).head()
        with raises("forked"):
            asyncio.run(Admin([GRPC_TARGET], timeout_s=30).status())
        append(1)

    run_in_child(child)
    for _ in range(20):  # With gRPC's fork handlers, about one child in four would abort.
        subprocess.run(["true"], preexec_fn=os.setsid, check=True)
    with client if state == "open" else connect(GRPC_TARGET) as parent:
        parent.stream(STREAM).append(2)


def monkey_patch() -> None:
    from gevent import monkey

    monkey.patch_all()


def interrupt_greenlet(method: str) -> None:
    monkey_patch()
    import gevent

    job = shared_stream().fork(f"{STREAM}/job")
    started = threading.Event()

    def work() -> None:
        with job.attempt(lease_s=1) as attempt:
            started.set()
            with gevent.Timeout(0.1 if method == "timeout" else None):
                attempt.run(asyncio.sleep(3600))

    def run() -> None:
        with contextlib.suppress(gevent.Timeout):
            work()

    greenlet = gevent.spawn(run)
    started.wait()
    if method == "kill":
        greenlet.kill()
    greenlet.get()
    assert any(state.status == "interrupted" for state in job.follow_job())


def greenlets(moment: str) -> None:
    if moment == "after-use":
        shared_stream().head()
    elif moment == "after-construction":
        shared_stream()
    monkey_patch()
    stream = shared_stream()
    stream.head()  # Nothing else has started gevent's hub yet.

    def write(number: int) -> None:
        with stream.producer() as producer:
            producer.append(number).result()

    def read() -> None:
        with stream.consume() as consumer:
            seen = set()
            for number in consumer.iter_json():
                seen.add(number)
                if len(seen) == 30:
                    return

    # The reader starts first, so the writers run only if it yields.
    threads = [threading.Thread(target=read), *(threading.Thread(target=write, args=(n,)) for n in range(30))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    with raises("no running event loop"):
        asyncio.get_running_loop()
    with raises("HTTP URL"), connect(GRPC_TARGET) as client, client.stream(STREAM).producer() as producer:
        producer.append(-1)

    def count_files_after_new_client() -> int:
        with connect(URL.replace("127.0.0.1", "localhost")) as client:
            client.stream(STREAM).head()
        gc.collect()
        return len(os.listdir("/dev/fd"))

    first_count = count_files_after_new_client()
    assert [count_files_after_new_client() for _ in range(5)][-1] < first_count + 5
    run_in_child(lambda: write(30))


def patch_while_idle() -> None:
    from gevent._hub_local import get_hub_if_exists

    stream = shared_stream()
    stream.append(0)
    monkey_patch()
    assert get_hub_if_exists() is None
    future = stream.loop.submit(stream.inner.append(1))
    assert get_hub_if_exists() is not None, "the caller and the loop's thread race to create the first hub"
    future.result()


def patch_while_busy() -> None:
    stream = shared_stream()
    stream.loop.submit(asyncio.sleep(3600))
    stream.append(0)
    monkey_patch()
    with raises("before the client's first call"):
        stream.append(-1)


if __name__ == "__main__":
    globals()[NAME](*ARGUMENTS)
