"""Cluster membership: how a node joins a cluster and follows changes to it.

Modules:
    endpoint: The peer listener, which runs from before the node has joined.
    join: Bootstrapping a new cluster or joining an existing one.
    manager: Keeps the transport in sync with the membership and executes change requests.
    discovery: Finds members whose addresses changed, through seed addresses.
    relocation: Limits the addresses that a moved or copied data directory dials.
    topology: Publishes the nodes and the leader to clients.

May depend on ``driver`` and lower layers.
"""
