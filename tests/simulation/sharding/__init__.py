"""Simulation of two to four shards. Seeds from ``runner.FIRST_SHARDED_SEED`` on run it.

Each shard is a ``Cluster`` with its own observer and fault injector. Its nodes also run the production routing code,
whose links use ``channels``. Clients send each request to any node.

* ``deployment``: the shards, without clients.
* ``faults``: faults between shards, and crashes after the steps of a fork.
* ``backups``: the operations of a backup, and its restore.
* ``pins``: the invariants that span the stores of several shards.
* ``fork_workload``, ``routing_workload``, ``failover_workload``, ``backup_workload`` and ``late_write_workload``: the
  additional clients.
* ``world``: the choices of a seed.
"""
