"""The server's commands, and the process-level concerns of running a server.

- ``main``: adds the commands to the ``durable-streams`` tree, through an entry point.
- ``serve``, ``gateway``, ``check`` (``config check``), ``devcluster`` (``cluster up``), ``secure``, ``recover``,
  ``restore`` (with ``admin verify``), ``repair_bucket``: the commands.
- ``settings``: the setting flags, and loading a configuration from all sources.
- ``process``: the event loop, exit codes, the ready line and the open-file limit.
- ``shutdown``: signals, and the deadline for the exit.
- ``supervisor``: starts and stops child processes, for ``workers`` and ``devcluster``.
- ``workers``: restarts the processes of ``gateway --workers`` and ``serve --shards``, which share ports.
- ``child``: runs a command until standard input closes.

This is the top layer: it may import any server package and the SDK. It is the only server package that reads the
command line or the environment, or writes to standard output.
"""
