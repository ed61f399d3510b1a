"""Cluster administration over gRPC.

- ``client``: ``Admin``, for status, membership changes and checkpoints.
- ``purge``: the progress of a purge.
- ``backup``: backups to a directory or an S3 bucket.

Depends on ``transport`` and lower layers.
"""

from durable_streams_client.admin.client import Admin
from durable_streams_client.admin.purge import PurgeProgress
from durable_streams_client.errors import AdminError

__all__ = ["Admin", "AdminError", "PurgeProgress"]
