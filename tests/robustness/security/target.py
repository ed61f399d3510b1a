"""The node under attack: a real process configured by ``durable-streams secure``, plus a JWT issuer."""

import contextlib
import http.client
import json
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from durable_streams_client import tokens
from durable_streams_client.cli import main
from tests.cluster.auth.factories import AUDIENCE, ISSUER, RSA, jwks
from tests.support.server_process import LOOPBACK, Server, running

PRIVATE_STREAM = "private/1"
"""The stream that attackers try to read, modify or detect."""
CONTENT = b"confidential data"
POLICY = f"""
[[token]]
name = "fixed"
sha256 = "HASH"
allow = ["read:fixed"]

[[issuer]]
issuer = "{ISSUER}"
audience = "{AUDIENCE}"
algorithms = ["RS256"]
jwks = "keys.json"
allow = ["all:users/{{sub}}/"]
"""


class Target:
    """A secured node, with helpers for sending requests to it and for checking its integrity."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "secure"
        assert main.main(["secure", str(self.folder)]) == 0
        (self.folder / "keys.json").write_text(jwks(rsa=RSA))
        self.policy = self.folder / "auth.toml"
        text = self.policy.read_text()
        self.key = text.split('keys = ["')[1].split('"')[0]
        self.policy.write_text(text + POLICY.replace("HASH", 64 * "0"))
        self.server = Server(folder / "node", ["--config", str(self.folder / "node.toml")])
        self.ssl_context = ssl.create_default_context(cafile=self.folder / "ca.crt")
        self.sent_tokens: list[str] = []
        """All tokens that were sent. None of them may appear in the log."""

    def mint(self, **scopes: Any) -> str:
        token = tokens.mint(self.key, **scopes)
        self.sent_tokens.append(token)
        return token

    @contextlib.contextmanager
    def running(self) -> Iterator[Target]:
        with running(self.server):
            owner = self.mint(all="*")
            self.request("PUT", f"/v1/stream/{PRIVATE_STREAM}", owner, CONTENT)
            yield self

    def request(self, method: str, target: str, token: str | None = None, body: bytes = b"", **headers: str) -> str:
        """Send one request and return a one-line summary of the response."""
        request_headers = {
            "content-type": "text/plain",
            **{name.replace("_", "-"): value for name, value in headers.items()},
        }
        if token is not None:
            request_headers["authorization"] = f"Bearer {token}"
        connection = http.client.HTTPSConnection(
            LOOPBACK, self.server.ports["http"], context=self.ssl_context, timeout=60
        )
        try:
            connection.request(method, target, body or None, request_headers)
            response = connection.getresponse()
            return summarize_response(response.status, response.read())
        except (ConnectionError, http.client.HTTPException, ssl.SSLError) as error:
            return f"disconnected ({type(error).__name__})"
        finally:
            connection.close()

    @contextlib.contextmanager
    def connect(self, listener: str, context: ssl.SSLContext | None = None) -> Iterator[socket.socket]:
        plain = socket.create_connection((LOOPBACK, self.server.ports[listener]), timeout=30)
        with contextlib.closing(
            plain if context is None else context.wrap_socket(plain, server_hostname="localhost")
        ) as connection:
            yield connection

    def find_violations(self) -> list[str]:
        """Return the signs of a successful attack: modified or new streams, leaked tokens, and forged log lines."""
        owner = self.mint(all="*")
        content = self.request("GET", f"/v1/stream/{PRIVATE_STREAM}", owner)
        listing = self.request("GET", "/v1/stream/", owner)
        log = (self.server.folder / "stderr.log").read_text()
        violations = [] if content == f"200: {CONTENT.decode()}" else [f"stream was modified: {content}"]
        violations += [] if listing.count('"path"') == 1 else [f"streams were created: {listing}"]
        violations += [f"token leaked to the log: {token}" for token in (*self.sent_tokens, self.key) if token in log]
        violations += [f"malformed log line: {line}" for line in log.splitlines() if not line.startswith("20")]
        return violations


def summarize_response(status: int, body: bytes) -> str:
    """Return a one-line summary of a response."""
    try:
        error = json.loads(body)["error"]
    except ValueError, LookupError, TypeError:
        text = body.decode(errors="replace").strip()
        return f"{status}: {text}" if text else str(status)
    return f"{status} {error['code']}: {error['message']}"


def poll_until(probe: Any, expected: str, timeout_s: float = 5.0) -> str:
    """Poll until the result equals ``expected`` or the timeout expires, and return the last result."""
    deadline = time.monotonic() + timeout_s
    while (result := probe()) != expected and time.monotonic() < deadline:
        time.sleep(0.1)
    return str(result)
