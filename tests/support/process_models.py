"""Launchers that run an application under each common process model of gunicorn and of the task queues.

The application is a module in ``folder``, which is the working directory and also receives the logs. The packages are
in the ``nightly`` dependency group.
"""

import contextlib
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from tests.support.server_process import LOOPBACK, Process, clean_environment, free_ports, wait_until

GUNICORN_MODELS = {
    "sync": ["--worker-class=sync"],
    "sync-preload": ["--worker-class=sync", "--preload"],
    "threads": ["--worker-class=gthread", "--threads=8"],
    "threads-preload": ["--worker-class=gthread", "--threads=8", "--preload"],
    "gevent": ["--worker-class=gevent"],
    "gevent-preload": ["--worker-class=gevent", "--preload"],
}
"""The arguments of gunicorn, by the name of the model.

With ``gevent-preload``, an application that uses Django's database must monkey-patch before it imports Django.
"""
CELERY_POOLS = ("prefork", "threads", "gevent")


@contextlib.contextmanager
def running_gunicorn(
    app: str, model: str, folder: Path, environment: Mapping[str, str], config: str = ""
) -> Iterator[str]:
    """Serve a WSGI application, such as ``app:application``, with two workers. Yield its URL.

    ``config`` is the start of ``gunicorn.conf.py``.

    This waits for both workers, because a worker that is still starting can miss the signal to stop.
    """
    hook = "def post_worker_init(worker):\n    worker.log.info('Worker is ready')\n"
    (folder / "gunicorn.conf.py").write_text(config + hook)
    (port,) = free_ports(1)
    arguments = ["gunicorn", f"--bind={LOOPBACK}:{port}", "--workers=2", "--no-control-socket"]
    arguments += [*GUNICORN_MODELS[model], app]
    with running_module(arguments, folder, environment, f"gunicorn-{port}") as process:
        wait_until(lambda: process.stderr.count("Worker is ready") >= 2, lambda: process.stderr)
        yield f"http://{LOOPBACK}:{port}"


@contextlib.contextmanager
def running_celery(
    app: str, pool: str, folder: Path, environment: Mapping[str, str], name: str = "celery"
) -> Iterator[Process]:
    """Run a Celery worker with a concurrency of two. Several workers in one folder need different names."""
    arguments = ["celery", f"--app={app}", "worker", f"--pool={pool}", "--concurrency=2", f"--hostname={name}"]
    arguments += ["--loglevel=info", "--without-mingle", "--without-gossip", "--without-heartbeat"]
    with running_module(arguments, folder, environment, name) as process:
        wait_until(lambda: " ready." in process.stderr, lambda: f"Celery did not start:\n{process.stderr}")
        yield process


@contextlib.contextmanager
def running_redis(folder: Path) -> Iterator[int]:
    """Run a Redis server, and yield its port."""
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", LOOPBACK, "--port", str(port), "--save", ""]
    redis = Process(command, clean_environment(), folder, folder / "redis.log")
    try:
        redis.wait_line(".*Ready to accept connections")
        yield port
    finally:
        redis.kill()


def create_broker(folder: Path) -> dict[str, str]:
    """Create a file-based Celery broker for the processes in ``folder``, and return the variables that select it."""
    (folder / "data_in").mkdir()
    (folder / "data_out").symlink_to("data_in")  # Kombu writes to one of these directories and reads from the other.
    return {"CELERY_BROKER_URL": "filesystem://"}


@contextlib.contextmanager
def running_module(
    arguments: Sequence[str], folder: Path, environment: Mapping[str, str], name: str
) -> Iterator[Process]:
    """Run ``python -m`` with the arguments."""
    command = [sys.executable, "-m", *arguments]
    process = Process(command, {**clean_environment(), **environment}, folder, folder / f"{name}.log")
    try:
        yield process
    finally:
        process.terminate()
