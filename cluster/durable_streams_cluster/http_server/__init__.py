"""The HTTP/1.1 server: the httptools parser with resource limits and write coalescing.

Modules:
    server: The listener's lifecycle: start, timeout sweep and drain.
    connection: Parsing, pipelining, and the size and time limits of one connection.
    request_head: Validation of the request target and ``Host``.
    exchange: One request and its response; write coalescing ("corking") of small responses.

May depend on ``http_api``, ``net`` and lower layers. No other package imports uvicorn or httptools.
"""
