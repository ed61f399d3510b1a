"""Subscriptions: durable cursors over many streams that wake workers (PROTOCOL 6, 7).

- ``subscription``: ``Subscription``, the handle.
- ``claim``: ``Claim``, a lease on pending work.
- ``worker``: ``Worker``, which claims work, sends heartbeats and acknowledges progress.
- ``webhooks``: verifies webhook requests. It needs the ``[webhooks]`` extra.

Depends on ``streams`` and lower layers.
"""
