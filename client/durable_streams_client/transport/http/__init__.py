"""The HTTP transport.

- ``transport``: connections and retries. Only this module and ``asgi`` need the ``[http]`` extra.
- ``asgi``: in-process requests to an ASGI application.
- ``subscriptions``: the subscription API.
- ``codec``: request building, response parsing and error mapping.
"""
