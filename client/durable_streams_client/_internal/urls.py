"""The form in which messages quote a URL."""

import re

_USERINFO = re.compile(r"(^|//)[^/]*@")


def redact_url(url: str) -> str:
    """Return a URL or an address without its query, which may contain a signature, and its user and password."""
    return _USERINFO.sub(r"\1", url, count=1).partition("?")[0]
