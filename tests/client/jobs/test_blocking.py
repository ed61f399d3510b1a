"""The blocking job queue, against a real node."""

import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from durable_streams_client import JobEndedError, JobInfo, sync

pytestmark = pytest.mark.integration


@pytest.fixture
def queue(target):
    with sync.Client(target) as client:
        yield client.job_queue(uuid4().hex)


def wait_for_end(log):
    text = "".join(update.text for update in log.follow_log())
    return log.head().job, text


def test_runs_handlers_in_threads_and_stops_a_cancelled_one(queue):
    all_started = threading.Barrier(4)
    stopped = threading.Event()

    def handle(payload, attempt):
        attempt.write(payload)
        all_started.wait(30)
        if payload == "exit":
            sys.exit(1)
        try:
            while payload == "loop":
                attempt.write(".")
                time.sleep(0.01)
        except JobEndedError:
            stopped.set()

    logs = {job_id: queue.submit("t", job_id, job_id).log for job_id in ("good", "exit", "loop")}
    with ThreadPoolExecutor() as threads:
        running = threads.submit(queue.run, handle, concurrency=3, max_attempts=1)
        try:
            all_started.wait(30)
            assert queue.cancel("t", "loop").status == "cancelled"
            assert stopped.wait(30)
            assert wait_for_end(logs["good"]) == (JobInfo("completed", 1), "good")
            assert wait_for_end(logs["exit"]) == (JobInfo("failed", 1, "RuntimeError"), "exit")
        finally:
            queue.drain(5)
        running.result(30)


def test_ctrl_c_interrupts_the_job_before_run_raises(queue):
    main_thread = threading.get_ident()
    released = threading.Event()

    def handle(_payload, _attempt):
        signal.pthread_kill(main_thread, signal.SIGINT)
        released.wait(30)

    log = queue.submit("t", "a", None).log
    with pytest.raises(KeyboardInterrupt):
        queue.run(handle, max_attempts=1)
    assert log.head().job.status == "interrupted"
    released.set()


def test_async_handler_is_refused(queue):
    async def handle(_payload, _attempt):
        pass

    log = queue.submit("t", "a", None).log
    for handler, status in [(handle, "pending"), (lambda *args: handle(*args), "interrupted")]:  # noqa: PLW0108
        with pytest.raises(TypeError, match="cannot await"):
            queue.run(handler)
        assert log.head().job.status == status
