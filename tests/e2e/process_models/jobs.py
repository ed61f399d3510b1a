"""A job that hangs, for Celery, Dramatiq and RQ. Usage to enqueue it: ``jobs.py QUEUE STREAM``."""

import asyncio
import os
import sys

import dramatiq
from celery import Celery
from dramatiq.brokers.redis import RedisBroker
from redis import Redis
from rq import Queue

from durable_streams_client import sync

TIME_LIMIT_S = 4
REDIS_URL = os.environ["REDIS_URL"]

client = sync.Client(os.environ["TARGET"])
celery = Celery("jobs", broker=REDIS_URL)
dramatiq.set_broker(RedisBroker(url=REDIS_URL))


async def wait_forever(path: str) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await client.inner.stream(f"{path}/work").close()


def hang(path: str) -> None:
    with client.stream(path).attempt(lease_s=2) as attempt:
        attempt.run(wait_forever(path))


actor = dramatiq.actor(hang, time_limit=TIME_LIMIT_S * 1000, max_retries=0)
# The gevent pool has only a hard limit, and the prefork pool's hard limit kills the process.
soft_task = celery.task(hang, name="soft", soft_time_limit=TIME_LIMIT_S)
hard_task = celery.task(hang, name="hard", time_limit=TIME_LIMIT_S)

if __name__ == "__main__":
    queue, stream = sys.argv[1:]
    match queue:
        case "celery-prefork":
            soft_task.delay(stream)
        case "celery-gevent":
            hard_task.delay(stream)
        case "dramatiq":
            actor.send(stream)
        case "rq":
            Queue(connection=Redis.from_url(REDIS_URL)).enqueue("jobs.hang", stream, job_timeout=TIME_LIMIT_S)
