"""Subscriptions: durable cursors over many streams that wake workers (PROTOCOL 6, 7).

- ``subscription``: ``Subscription``, the handle.
- ``claim``: ``Claim``, a lease on pending work.
- ``worker``: ``Worker``, which claims work and passes it to the application.
- ``owner_rotation``: gives the owners of a worker's subscriptions their turns.
- ``scheduler``: gives the streams of a claim their turns.
- ``lease_keeper``: sends a worker's heartbeats and acknowledgements.
- ``attempts``: ``RetryPolicy`` and ``WorkItem``; counts the attempts to process a message.
- ``dead_letters``: writes and replays dead-letter streams.
- ``webhooks``: verifies and processes webhook requests. It needs the ``[webhooks]`` extra.

Depends on ``streams`` and lower layers.
"""
