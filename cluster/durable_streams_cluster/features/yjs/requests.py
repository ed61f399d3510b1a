"""The authorization checks that the document and awareness routes share."""

from collections.abc import Callable

from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.scopes import Operation
from durable_streams_cluster.features.yjs.paths import Document
from durable_streams_cluster.http_api.extensions import Request


def require(operation: Operation) -> Callable[[Request, Document, Principal], None]:
    """Return the authorization check of a route that needs ``operation`` on its document."""
    return lambda _request, document, principal: principal.check(operation, document.scope_path)


def authorize_repeated_create(_request: Request, document: Document, principal: Principal) -> None:
    """Authorize a PUT that may only confirm that a document or an awareness stream exists."""
    principal.check_repeated_create(document.scope_path)
