"""Subscriptions: durable cursors over many streams that wake workers (PROTOCOL 6, 7).

- ``subscription``: ``Subscription``, the handle.
- ``claim``: ``Claim``, a lease on pending work.
- ``worker``: ``Worker``, which claims work and passes it to the application.
- ``candidates``: finds the subscriptions that have work.
- ``held_claims``: acquires and releases a worker's claims.
- ``claim_pool``: serves several claims at once, for ``Worker.run``.
- ``slots``: gives a worker's slots to its subscriptions.
- ``owner_rotation``: orders the subscriptions by their owners' turns.
- ``scheduler``: orders the streams of a claim.
- ``turns``: calls the handler for the streams of a claim.
- ``lease_keeper``: sends a worker's heartbeats and acknowledgements.
- ``attempts``: ``RetryPolicy`` and ``WorkItem``; counts the attempts to process a message.
- ``dead_letters``: writes and replays dead-letter streams.
- ``webhooks``: verifies and processes webhook requests. It needs the ``[webhooks]`` extra.

Depends on ``streams`` and lower layers.
"""
