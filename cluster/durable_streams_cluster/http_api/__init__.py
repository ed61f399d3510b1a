"""The Durable Streams protocol as an ASGI application, on top of any ``api.interface.StreamService``.

Modules:
    app: Routing and request handling. Start here.
    fast_path: Small appends and catch-up reads without an ASGI task.
    catch_up: Catch-up reads, which are streamed to the tail page by page.
    live, push: Long-poll and SSE reads, and direct delivery to the readers at a stream's tail.
    multiplex: Many streams and prefixes in one SSE response.
    event_source: Event IDs and automatic reconnection for a browser's ``EventSource`` (pure).
    cors: The check of ``Origin`` and the response headers for listed origins (pure).
    foreign_pages, hosts: Protection from other websites and from DNS rebinding, without authentication (pure).
    auth: Authentication of requests.
    paths, headers, requests: Decoding of requests into commands and reads (pure).
    conditions: Rejection of the conditions and filters that a route does not evaluate (pure).
    large_event: SSE events that are encoded piece by piece, as the client reads them.
    responses, caching, sse, event_offsets, pages: Encoding of outcomes and pages (pure, except ``PageRenderer``).
    codings, compressor, bodies: Content negotiation, compression of responses, and the memory of request bodies.
    write_retries: The retries of write requests at a limit.
    admin: Cluster status and leadership transfer.
    prefixes: Measurement and deletion of the streams under a prefix.
    whoami: The description of the caller and its permissions.
    extensions: The interface through which features add routes.
    js_module: The JavaScript module for multiplexed reads, which is served at ``/durable-streams.js``.
    openapi: The description of all routes, which is served at ``/openapi.json``.
    mount: The application that a host program mounts for an embedded node.
    metering: The status and latency metrics of requests.
    tracing: A wrapper that records a span per request.

May depend on ``auth``, ``api`` and lower layers. It must not import the HTTP server or any feature.
"""
