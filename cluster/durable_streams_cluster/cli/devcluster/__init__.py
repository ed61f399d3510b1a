"""``durable-streams cluster up``: a local development cluster of ``serve`` processes under one supervisor.

- ``command``: options, preflight checks and signals.
- ``plan``: the name, ports and arguments of each node.
- ``runner``: starts and restarts the processes, reports their exits, and polls for the leader.
- ``console``: the multiplexed terminal output.
"""
