"""The OpenAPI 3.1 description of the HTTP API, which is also the source of docs/reference/http-operations.md.

Modules:
    model: The types in which the server and each feature declare their operations. Start here.
    streams: The operations on streams, and the parameters and errors that features reuse.
    general: The operations outside every API, including those of the ops listener.
    document: Assembly of the declarations into ``/openapi.json``.

``tests/cluster/server/test_openapi.py`` fails if the server has a route, header or error code that is not declared.
"""
