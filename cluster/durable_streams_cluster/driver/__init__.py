"""The asyncio shell around the sans-I/O replica: timers, disk I/O and peer messages.

Services and features use only ``handle.GroupHandle``. The server, membership and admin packages use the operations of
``driver.Driver`` and its ``status.DriverStatus``. No other package touches a running replica.

Modules:
    driver: Construction, lifecycle, periodic maintenance and node-level operations.
    handle, status: The interfaces for other packages.
    ready_loop, scheduler, ticker: Stepping the replica and executing its effects.
    admission, disk_space: Backpressure and protection of a nearly full disk.
    disk_io: The disk thread, group commit of fsyncs, and storage maintenance.
    watchdog: Detection of storage operations that do not finish.
    leader_transfer, removal: Leadership transfer, and removal from the cluster.
    wall_clock: Protection against jumps of the wall clock.
    metrics, event_logging, write_tracing: Telemetry.

May depend on ``common``, ``telemetry``, ``raft``, ``streams``, ``api``, ``storage``, ``replica`` and ``transport``.
"""
