"""Factories for the HTTP application and server, with the defaults that most tests want."""

from collections.abc import Sequence
from random import Random
from typing import Any

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.http_api.extensions import HttpExtension
from durable_streams_cluster.http_api.foreign_pages import ForeignPageGuard
from durable_streams_cluster.http_server.exchange import App
from durable_streams_cluster.http_server.server import HttpServer
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.telemetry.metrics import Metrics


def http_app(
    streams: StreamService,
    limits: Limits,
    clock: Clock,
    metrics: Metrics,
    *,
    authenticator: Authenticator | None = None,
    rng: Random | None = None,
    public_url: str | None = None,
    cache_all_pages: bool = False,
    extensions: Sequence[HttpExtension] = (),
) -> HttpApp:
    return HttpApp(
        deployment=lambda: "c-1",
        streams=streams,
        authenticator=authenticator,
        budget=ResponseBudget(limits),
        limits=limits,
        clock=clock,
        rng=rng or Random(1),
        metrics=metrics,
        public_url=public_url,
        page_guard=ForeignPageGuard(None, public_url, opens_streams=False),
        cache_all_pages=cache_all_pages,
        extensions=extensions,
    )


def http_server(
    app: App, host: str, port: int, limits: Limits, *, origins: frozenset[bytes] | None = None, **options: Any
) -> HttpServer:
    budget = app.budget if isinstance(app, HttpApp) else ResponseBudget(limits)
    options.setdefault("hosts", None)
    options.setdefault("unauthenticated", None)
    options.setdefault("metrics", Metrics())
    return HttpServer(app, host, port, limits, budget=budget, origins=origins, **options)
