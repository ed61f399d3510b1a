"""Subscriptions: durable cursors over many streams that wake workers (PROTOCOL 6, 7).

Each subscription is stored as a log of changes in a reserved stream.

- ``errors``, ``model``, ``leases``, ``claims``, ``next_action``, ``patterns``, ``validation``: values and rules,
  without I/O.
- ``indexed``, ``index``: the in-memory state of one subscription, and its maintenance for all of them.
- ``service``, ``compactor``: compare-and-append changes to that state, and log compaction.
- ``cursors``, ``exchanges``: acknowledgements, and the call that gives single streams to workers.
- ``pending``: the fair order of the streams that have pending work.
- ``quota``: the limits on subscriptions and links, per owner and in total.
- ``catalog``, ``watch_client``, ``watch_server``, ``shard_calls``: streams on other shards.
- ``pacer``: the bound on the work of all of these, and its fair division among owners.
- ``dispatcher``, ``limiter``, ``webhooks``, ``signing``: the leader's delivery of wakes.
- ``wake_trimmer``: the removal of old events from wake streams.
- ``authorization``: the scopes that callers need, and suspension after revocation.
- ``suspensions``: the log message and the count of suspended subscriptions.
- ``namespaces``: the separation of the subscription IDs of tenants.
- ``interface``: the typed API. ``handlers`` implements it for one shard, and ``forwarding`` for all shards and
  on a gateway.
- ``routes`` and ``schemas`` expose that API over HTTP, and ``servicer`` over gRPC. ``openapi`` describes the former.
- ``wiring``: the feature's entry point.

May depend on the SDK and on every server package except ``server``, ``cli`` and the other features.
"""
