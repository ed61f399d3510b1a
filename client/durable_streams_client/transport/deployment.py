"""The pinning of a client to the first deployment that answers it."""

from durable_streams_client.errors import BadRequestError
from durable_streams_proto.topology import is_compatible

DEPLOYMENT_KEY = "ds-deployment"
"""The gRPC metadata key of the deployment ID. It is also the ``field`` of the error from another deployment."""


def is_other_deployment(error: Exception) -> bool:
    """Return whether a gRPC server rejected a call because it belongs to another deployment."""
    return isinstance(error, BadRequestError) and error.field == DEPLOYMENT_KEY


class DeploymentPin:
    """The deployment ID that a client sends with its requests, so that any other deployment rejects them.

    Attributes:
        deployment: Empty until a server has reported one.
    """

    def __init__(self) -> None:
        self.deployment = ""

    def accept(self, deployment: str) -> bool:
        """Pin ``deployment`` and return True, unless an incompatible one is pinned. Ignore an empty ID."""
        if not deployment:
            return True
        if self.deployment and not is_compatible(self.deployment, deployment):
            return False
        self.deployment = deployment
        return True
