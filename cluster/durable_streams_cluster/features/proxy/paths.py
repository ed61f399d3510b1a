"""URL prefixes of the proxy."""

PROXY = b"/v1/proxy/"
PASSTHROUGH = b"/x/"
