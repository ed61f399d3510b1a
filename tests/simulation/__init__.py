"""Deterministic simulation of a cluster in one process, with virtual time and seeded fault injection.

The nodes run the production wiring, ``server.core.NodeCore`` and ``server.services.NodeServices``, with all features
and with the real startup and drain. Only their environment is simulated:

* ``loop``: processes that can be killed or paused, and whose clocks drift.
* ``disk``: slow, stalled and failing fsyncs, corrupt values, and power loss, which keeps the synced writes and a prefix
  of the others.
* ``network``: delay, loss, duplication, reordering, asymmetric partitions, connection resets and address changes.

There is no separate, lighter simulation of the Raft core, because this one is fast enough: a seed with 500 acknowledged
writes takes about 0.9 s, a third of it in the simulated components.

The seed selects the number of initial members (1, 3 or 5), the clocks, links, limits and clients, and a subset of the
faults in ``faults``, ``election_faults`` and ``churn``. If there is only one initial member, two more nodes join it.
The cluster has at most six nodes, and only a minority of the disks is wiped or corrupt at any time. After several
seconds all faults are healed. Every node must then become a voter and accept writes within a deadline, and all replicas
must converge.

``observer`` checks these invariants on every write to a disk:

* Each term has at most one leader.
* All replicas have the same entry and the same state at each index.
* An entry is durable on a majority of the effective configuration before it is applied.
* A new leader has all committed entries.
* Cluster time never decreases.

``tests.support.history`` checks the responses that clients received, as it does for tests of real processes.
``sdk_workload`` runs the SDK's gRPC writer with lost replies and recreated paths. ``lease_workload`` checks that a
writer lease expires exactly once if its writer dies, and never while it is renewed.

From seed 40 on, two thirds of the seeds pack all streams within seconds. ``packing_workload`` then also races packing
against trims, forks, deletions and recreation. From seed 100 on, half of those seeds move the data to a faulty bucket
instead (see ``cold_tier``).

From seed 200 on, ``lifetime_workload`` changes the lifetimes of streams, often just before their deadline, and
``lifetime_checker`` checks that none expires early or comes back.

``access`` enables authentication in two thirds of the seeds, and admits each client's request with the node's own
checks. ``rejected_workload`` checks that nodes refuse appends without permission or with invalid events.

``copies`` starts copies of data directories at other addresses, and checks that they never dial the original.

``cluster`` is one Raft group, and ``world`` runs the phases. ``sharding`` runs several groups as shards.

Usage::

    python -m tests.simulation --seed 7                  # Replay one seed and print its trace.
    python -m tests.simulation --seeds 200 --from 1000   # Run many seeds on all cores and print the coverage.
    make sim SEEDS=10000 FROM=0
    make sim SEEDS=300 ARGS=--shards

Not simulated: stale data directories (see ``tests/cluster/raft/test_rollback_detection.py``), the gRPC transport and
the HTTP server (covered by the tests of real processes), RocksDB's files (see ``tests.robustness.power_loss``), memory
use, and CPU time. Code runs in zero virtual time.
"""
