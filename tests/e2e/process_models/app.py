"""A Django and Celery application whose module-level client is used at import time, and so before any fork."""

import os

from celery import Celery
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.utils.asyncio import async_unsafe

from durable_streams_client import WriterLease, sync

client = sync.Client(os.environ["TARGET"])
events = client.stream(os.environ["STREAM"])
events.head()

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
application = get_wsgi_application()
celery = Celery("app")


@celery.task(name="write")
def write(number: int) -> None:
    with events.producer(lease=WriterLease(30)) as producer:
        producer.append(number).result()
        query_database()


@async_unsafe
def query_database() -> None:
    """Fail if an event loop is running in this thread, as Django's database methods do."""


def write_view(_request: HttpRequest, number: int) -> HttpResponse:
    write.run(number)
    return HttpResponse()


urlpatterns = [path("<int:number>", write_view)]
