"""Optional features that extend the base protocol, one subpackage each.

- ``interface``: what a feature receives from the server and what it contributes.
- ``subscriptions``: webhooks and pull-based workers that are woken by appends.
- ``yjs``: collaborative Yjs documents.
- ``state``: streams of change events (Durable State).
- ``proxy``: upstream HTTP responses recorded as streams.
- ``revocation``: revocation of tokens by subject.
- ``console``: the web console.

Each subpackage defines ``FEATURE`` in its ``wiring`` module and has one line in ``server.features``. To remove a
feature, delete the subpackage and that line.

A feature may import every server package except ``server``, ``cli`` and other features. Code outside this package
imports only ``interface``.
"""
