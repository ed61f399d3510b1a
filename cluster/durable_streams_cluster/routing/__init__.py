"""Routing of requests to the shard that owns their path.

Modules:
    sharded_node: The wiring of all of the following on one node of a sharded deployment.
    router: The stream service over all shards.
    shard_service, shard_client: The interface of one shard, and its implementation for a remote shard.
    connector: The choice of the member to connect to.
    write_queue: The admission, order and timeouts of a shard client's writes, and their resolution after a failover.
    read_coalescer: The sharing of identical concurrent reads.
    tailer, tail_cache: One live read per stream, shared by all local readers.
    calls: The handlers of calls, and calls between shards.
    metrics: The metrics of the shard clients.
    client_link, link_server: The two ends of a link.
    link_writes: The server end's submission of writes, and the drain.
    link_requests, link_calls, link_follow: The server end's execution of reads, calls and live reads.
    link_replies: The server end's flow control for responses.
    link_status: The status that a node reports on its links.
    endpoint: Batching, flow control and liveness detection, which both ends share.
    messages: The messages of the link protocol.
    channel, peer_link: The connection that a link runs on, and its implementation on the peer port.
    directory: The record of shards, members and slots, and the rules for changing it.
    directory_service, directory_client, directory_cache: Its storage on shard 0, and each node's view and copy of it.
    balancing_rules, balancing_loop: The rules that spread leaders over machines, and their execution.
    broadcast_relay: The relay of broadcast messages to the other shards and to gateways.
    listing: The merge of the shards' listings.
    assignment: The assignment of slots to a new shard, and the check of a node's settings against its data.
"""
