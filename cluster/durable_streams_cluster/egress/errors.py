"""Failures of outbound requests. Unlike ``client``, this module is cheap to import."""


class UpstreamError(Exception):
    """The upstream server sent no response, or an incomplete one. It may have received the request."""


class UpstreamUnreachable(UpstreamError):
    """The connection could not be established, so the request was not sent."""


class UpstreamTimeout(UpstreamError):
    """The upstream server did not respond in time."""
