"""Routing of requests to the shard that owns their path.

Modules:
    router: The stream service over all shards.
    listing: The merge of the shards' listings.
    assignment: The assignment of slots to a new shard, and the check of a node's settings against its data.
"""
