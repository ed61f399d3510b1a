"""Advice for connection failures that a wrong port or wrong TLS options cause.

The transports report the cause only as text, so this module matches that text.
"""

import re

_CA = "the cluster's CA certificate (--ca FILE, or tls=Tls(FILE) in Python)"
_ADVICE = (
    (
        "http1.x server|missing selected ALPN",
        "This is an HTTP port, not a gRPC port. Next step: use the node's --grpc address (port 4438 by default). "
        "Except for admin commands and gateways, an http:// or https:// URL also works",
    ),
    (
        "invalid HTTP response: .*(Bad status line|Expected HTTP/)",
        "This is not an HTTP port. Next step: use the node's --http address (port 4437 by default), or write its "
        "--grpc address as HOST:PORT",
    ),
    (
        "All connection attempts failed",
        "Next step: start a node with durable-streams serve, or use the --http address of a running node",
    ),
    (
        "WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE",
        "The server does not use TLS. Next step: connect without a CA certificate, and write http:// in a URL",
    ),
    (
        "(?i)(hostname|IP address) mismatch|is not in peer certificate|hostname verification",
        "The server's certificate is for another host. Next step: connect by a name that it lists, or add this one "
        "with durable-streams secure DIR --renew --host HOST",
    ),
    ("certificate has expired", "Next step: renew the certificate with durable-streams secure DIR --renew"),
    ("CERTIFICATE_VERIFY_FAILED", f"The server's certificate is not trusted. Next step: pass {_CA}"),
    (
        "Failed to create security handshaker",
        "The TLS files are invalid. Next step: check that they are PEM files and that the key matches the certificate",
    ),
    (
        "failed to connect to all addresses.*(Socket closed|reset by peer)|closed the first connection",
        f"Next step: if the server uses TLS, pass {_CA} and write https:// in a URL. If it requires a client "
        "certificate, pass that too (--cert, --key). Also check the port: by default, 4437 is HTTP and 4438 is gRPC",
    ),
)


def find_advice(failure: str) -> str | None:
    """Return advice if the text of a failure shows that the client is probably misconfigured."""
    return next((advice for pattern, advice in _ADVICE if re.search(pattern, failure)), None)


def with_advice(failure: str) -> str:
    """Return the text of a failure, followed by advice if there is any."""
    advice = find_advice(failure)
    return failure if advice is None else f"{failure.removesuffix(': OK').rstrip('.')}. {advice}"
