"""Blocking HTTP requests with the standard library."""

import urllib.error
import urllib.request
from typing import Any


def open_url(url: str, **options: Any) -> Any:
    """Call ``urlopen``. An ``HTTPError`` is closed before it is raised, because it holds the connection."""
    try:
        return urllib.request.urlopen(url, **options)
    except urllib.error.HTTPError as error:
        error.close()
        raise
