"""Simulation of the cold tier (docs/design/cold-tier.md).

* ``bucket``: the object store, with its latency, failures, outages, corruption and late requests.
* ``observer``: the invariants of one Raft group's extents, rows, prefix and deletions.
* ``workload``: stale commands that race with the packing workload, and the checks at the end of a run.
"""
