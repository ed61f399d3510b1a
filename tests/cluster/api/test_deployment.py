"""The deployments that a pinned client may use."""

import pytest

from durable_streams_cluster.api.deployment import check_deployment
from durable_streams_cluster.api.validation import BadRequest


@pytest.mark.parametrize(
    ("pinned", "server"), [("a", "a"), ("a/2/b", "a/2/b"), ("a", "a/2/b"), ("a/2/b", "a"), ("a/2/b", "a/4/c")]
)
def test_accepts_the_same_deployment_a_split_and_a_return(pinned: str, server: str) -> None:
    check_deployment("field", pinned, server)


@pytest.mark.parametrize(("pinned", "server"), [("a", "b"), ("", "a"), ("a", "b/2/a"), ("a/2/b", "a/2/c")])
def test_rejects_another_deployment_and_a_second_split(pinned: str, server: str) -> None:
    with pytest.raises(BadRequest, match="which has other data"):
        check_deployment("field", pinned, server)
