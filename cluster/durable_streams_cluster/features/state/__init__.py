"""Durable State: JSON streams whose messages are change events that insert, update and delete rows.

- ``wiring``: the feature's entry point, and the append validator of the ``validate-state-events`` policy.
- ``materialize``: event validation, and the rows that a sequence of events produces.
- ``routes``, ``openapi``: the ``?view=state`` read view, and its description.
- ``superseded``: detection of events that later events make redundant.
- ``compactor``: the leader task that removes those events (the ``compact-state`` policy or metadata key).

Without this feature, a node accepts both policies but does not enforce them. See ``features`` for the import rules.
"""
