"""The CAs that verify an ``https://`` server if the caller names none."""

import os
import ssl
from functools import cache

import certifi

_CERTIFI_BUNDLE = certifi.where()


@cache
def default_ssl_context() -> ssl.SSLContext:
    """Return the default SSL context. Loading the CAs takes about 100 ms, so all clients share it."""
    if file := os.environ.get("SSL_CERT_FILE"):  # noqa: TID251 - OpenSSL defines these variables.
        context = ssl.create_default_context(cafile=file)
    elif directory := os.environ.get("SSL_CERT_DIR"):  # noqa: TID251
        context = ssl.create_default_context(capath=directory)
    else:
        context = ssl.create_default_context()
        context.load_verify_locations(_CERTIFI_BUNDLE)  # A minimal image, or Python on macOS, may have no system CAs.
    context.set_alpn_protocols(["http/1.1"])
    return context
