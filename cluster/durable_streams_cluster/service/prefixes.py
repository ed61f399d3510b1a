"""Measurement and deletion of the streams under a prefix, one page per request.

Both operations use only the listing and ``Delete``, so they work on any ``StreamService`` and keep no state between
requests. The listing fails if a shard does not respond, so the last page means that every shard has been searched.
"""

import math
import re

import msgspec

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.interface import Listing, StreamService, parse_numeric_id
from durable_streams_cluster.api.validation import MAX_LIST_LIMIT, BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown
from durable_streams_cluster.common.limits import RESERVED_PREFIX, Limits
from durable_streams_cluster.service.scan import ProposalLimiter
from durable_streams_cluster.streams.commands import Delete

MAX_DELETES_PER_PAGE = 100

_YJS = "yjs/"
"""The prefix by which scopes refer to Yjs documents. Their streams are under ``RESERVED_PREFIX`` followed by it."""
_WHOLE_TENANTS = re.compile("|tenants/|tenants/[^/]+/")
"""The prefixes that cover whole tenants. Like a tenant's quota, they include its Yjs documents."""


class PrefixRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to measure or delete one page of the streams under a prefix."""

    prefix: str
    after: str
    """The ``next`` of the previous page, or an empty string."""
    is_deletion: bool
    confirms_all: bool = False
    """Whether the caller has confirmed the deletion of the empty prefix."""


class PrefixGroup(msgspec.Struct, rename="camel"):
    """The totals of the streams that share the next path segment, or of those directly under the requested prefix."""

    prefix: str
    streams: int = 0
    size_bytes: int = 0
    forked_streams: int = 0
    """The number of streams that have forks."""


class PrefixPage(msgspec.Struct, frozen=True, omit_defaults=True):
    """The streams that one request has measured or deleted. A group can continue on later pages."""

    groups: list[PrefixGroup]
    next: str | None = None


def authorize(request: PrefixRequest, limits: Limits, principal: Principal) -> None:
    """Validate a request, and require the scopes for its whole prefix. Raises BadRequest, or like ``check``."""
    if request.prefix:
        validation.validate_path(request.prefix.removesuffix("/") or "/", "prefix", limits.max_path_bytes)
        if not request.prefix.endswith("/"):
            raise BadRequest("prefix", "must end with '/', so that 'users/al' cannot match 'users/alice/'")
        if request.confirms_all:
            raise BadRequest("all", "must not be combined with a prefix")
    elif request.is_deletion and not request.confirms_all:
        raise BadRequest("prefix", "is empty, which would delete every stream; set the 'all' option to confirm that")
    if validation.has_control_char(request.after):
        raise BadRequest("after", "must not contain control characters")
    _check_scopes(request, request.prefix, principal)


def _check_scopes(request: PrefixRequest, prefix: str, principal: Principal) -> None:
    principal.check_list(prefix)
    if request.is_deletion:
        principal.check("delete", prefix)  # No scope for a single stream matches, because no path ends with "/".


async def execute(streams: StreamService, request: PrefixRequest, principal: Principal) -> PrefixPage:
    """Measure or delete the next page of an authorized request.

    Raises:
        OutcomeUnknown: A deletion failed. Some streams of the page may be deleted.
        Forbidden: The prefix includes Yjs documents for which the principal lacks the scopes.
        ClusterError: The streams could not be listed. Nothing was deleted.
    """
    if not request.is_deletion:
        return _summarize(*await _list_page(streams, request, principal, MAX_LIST_LIMIT))
    # Each deleted stream costs one request. A page is limited to the allowance of one second, so that it does not
    # block the principal's other requests for longer.
    limiter = principal.rate_limiter
    rate = limiter.limits.requests_per_second if limiter is not None else None
    limit = math.ceil(min(rate or math.inf, MAX_DELETES_PER_PAGE))
    listed_prefix, listing = await _list_page(streams, request, principal, limit)
    if limiter is not None:
        limiter.add_request_debt(len(listing.streams))
    proposals = ProposalLimiter()
    try:
        for stream in listing.streams:
            # The ID protects a stream that is recreated after the listing, however late the command is applied.
            await proposals.add(streams.submit(Delete(stream.path, parse_numeric_id(stream.stream_id))))
        await proposals.drain()
    except ClusterError as error:
        raise OutcomeUnknown(f"the prefix may be partly deleted; repeat the request: {error}") from None
    return _summarize(listed_prefix, listing)


async def _list_page(
    streams: StreamService, request: PrefixRequest, principal: Principal, limit: int
) -> tuple[str, Listing]:
    """Return the next page, and the stored prefix under which it was listed.

    Yjs documents come first, so that a caller without the scopes for them fails before anything is deleted.
    """
    prefix = request.prefix
    after = request.after
    document_prefix = _YJS + prefix if _WHOLE_TENANTS.fullmatch(prefix) else prefix
    stored_prefix = RESERVED_PREFIX + document_prefix
    if document_prefix.startswith(_YJS) and (not after or after.startswith(stored_prefix)):
        documents = (await streams.list_streams(stored_prefix, after, limit)).streams
        if documents or after:  # Otherwise, a caller could find the names of documents by varying the cursor.
            _check_scopes(request, document_prefix, principal)
        if documents:
            return stored_prefix, Listing(documents, documents[-1].path)
        after = ""
    return prefix, await streams.list_streams(prefix, after, limit)


def _summarize(prefix: str, listing: Listing) -> PrefixPage:
    groups: dict[str, PrefixGroup] = {}
    for stream in listing.streams:
        segment, slash, _ = stream.path.removeprefix(prefix).partition("/")
        name = f"{prefix}{segment}/" if slash else prefix
        group = groups.setdefault(name, PrefixGroup(name.removeprefix(RESERVED_PREFIX)))
        group.streams += 1
        group.size_bytes += stream.size_bytes
        group.forked_streams += stream.fork_count > 0
    return PrefixPage(list(groups.values()), listing.next)
