"""The parts of the abuse test, ``test_abuse.py``.

- ``endpoints``: a request for every route and RPC.
- ``behaviors``: the ways in which a client misbehaves, for any request.
- ``testbed``: the servers, and the second tenant.
- ``probe``: the entry point of a server that reports its memory, tasks and limits.
"""
