"""Routing of requests to the shard that owns their path.

Modules:
    router: The stream service over all shards.
    listing: The merge of the shards' listings.
"""
