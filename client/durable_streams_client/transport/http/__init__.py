"""The HTTP transport.

- ``transport``: connections and retries. Only this module needs the ``[http]`` extra.
- ``subscriptions``: the subscription API.
- ``codec``: request building, response parsing and error mapping.
"""
