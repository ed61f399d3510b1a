"""Subscriptions: durable cursors over many streams that wake workers (PROTOCOL 6, 7).

- ``subscription``: ``Subscription``, the handle.
- ``claim``: ``Claim``, the protocol's lease on all pending work.
- ``worker``: ``Worker``, which connects the following to the application.
- ``search``: follows the wake stream, to find the subscriptions that have work.
- ``candidates``: those subscriptions, in the order of their owners' turns.
- ``pool``: the engine. It gives each slot to a subscription, and the server chooses the stream.
- ``worker_claim``: the streams that a worker holds in one subscription, and the exchanges that change them.
- ``attempts``: ``RetryPolicy`` and ``WorkItem``; counts the attempts to process the messages of one stream.
- ``reader``: reads the appends of that stream.
- ``handlers``: calls the application's handler, with a timeout.
- ``dead_letters``: writes and replays dead-letter streams.
- ``webhooks``: verifies and processes webhook requests. It needs the ``[webhooks]`` extra.
- ``wake_lease``: lets the pool serve a webhook request.

docs/design/subscriptions.md explains the design. Depends on ``streams`` and lower layers.
"""
