"""The check of the deployment ID to which a client has pinned itself."""

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.text import quote_value
from durable_streams_proto.topology import is_compatible


def check_deployment(field: str, expected: str, deployment: str) -> None:
    """Check the deployment ID that a client sent in ``field`` against that of this server.

    Raises:
        Unavailable: This server does not know its deployment yet.
        BadRequest: It belongs to another deployment.
    """
    if not deployment:
        raise Unavailable("this server has not learned its deployment ID yet")
    if not is_compatible(expected, deployment):
        raise BadRequest(
            field,
            f"is {quote_value(expected)}, but this server belongs to deployment {deployment}, which has other data. "
            "Next step: check the server's address and data directory. If the deployment was restored, recovered or "
            "replaced on purpose, restart the client or gateway",
        )
