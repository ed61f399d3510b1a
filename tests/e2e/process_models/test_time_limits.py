"""The time limits of Celery, Dramatiq and RQ, with real workers and Redis."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from durable_streams_client import sync
from durable_streams_client.testing import running_node
from tests.support.process_models import running_module, running_redis
from tests.support.server_process import LOOPBACK, clean_environment, wait_until

pytestmark = pytest.mark.nightly(part="django")

CELERY_WORKER = "celery --app=jobs:celery worker --concurrency=1 --without-mingle --without-gossip"
WORKERS = {
    "celery-prefork": f"{CELERY_WORKER} --pool=prefork",
    "celery-gevent": f"{CELERY_WORKER} --pool=gevent",
    "dramatiq": "dramatiq jobs --processes=1 --threads=1",
    # Without --config, RQ imports the module during the job, which can use up the time limit.
    "rq": "rq.cli worker --burst --config=jobs",
}


@pytest.mark.parametrize("queue", WORKERS)
def test_time_limit_stops_work_and_ends_lease(queue: str, tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("jobs.py"), tmp_path)
    with running_redis(tmp_path) as port, running_node() as node, sync.Client(node.url) as client:
        job = client.stream("job", content_type="application/json")
        job.create()
        work = client.stream("job/work")
        work.create()
        redis_url = f"redis://{LOOPBACK}:{port}"
        environment = {**clean_environment(), "TARGET": node.url, "REDIS_URL": redis_url}
        subprocess.run([sys.executable, "jobs.py", queue, job.path], cwd=tmp_path, env=environment, check=True)
        arguments = WORKERS[queue].split()
        with running_module(arguments, tmp_path, environment, queue) as worker:
            wait_until(lambda: work.head().closed, lambda: f"the work was not cancelled:\n{worker.stderr}")
            wait_until(lambda: next(job.follow_job()).status == "interrupted", lambda: worker.stderr)
            if queue == "rq":  # Its shutdown can wait 60 seconds for its own pub/sub thread.
                worker.kill()
