"""``durable-streams secure``: generate the certificates, signing key and settings of a secured cluster."""

import argparse
import os
import secrets
import sys
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.cli.process import reports_config_errors
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.net.pki import CertKeyPair, create_ca, issue_certificate, subject_alt_names
from durable_streams_common.parsing import parse_host

LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
WILDCARD_PREFIX = "*."
CA_VALIDITY_DAYS = 3650
CERT_VALIDITY_DAYS = 825
"""Validity periods. 825 days is the maximum that browsers and operating systems accept from a private CA."""

_DESCRIPTION = """\
Create a directory with everything that secures a cluster: a certificate authority, a node certificate and a key that
signs tokens. Nodes that use it speak TLS to clients and peers, and require a token for every request.
The file auth.toml sets rate limits and storage quotas for each principal and tenant; adjust them to your workload.
The directory contains a .gitignore file, so that git ignores the keys.
"""
_EPILOG = """\
examples:
  durable-streams secure ./secure
  durable-streams serve --config ./secure/node.toml
  durable-streams token mint --auth-file ./secure/auth.toml --read chats/42 --ttl 1h

  durable-streams secure ./secure --host a.example --host b.example --host c.example    # copy it to every node

Clients verify the nodes with --ca DIR/ca.crt, or by adding that file to their system's trust store. Anyone with ca.key
can impersonate a node, so store it elsewhere. You need it again to renew the certificate for the same hosts:
durable-streams secure DIR --renew.

exit codes: 0 success, 2 usage error, or the directory already exists
"""
_AUTH_TEMPLATE = """\
# Authentication and authorization for this cluster: see docs/operations/security.md.
# Keep this file secret, and identical on every node. Changes take effect within five seconds.

[signing]
# The first key signs tokens, and all keys verify them. To rotate: append a new key, and move it to the front once every
# node has the file. Remove the old key after the last token that it signed has expired.
keys = ["{key}"]

[limits]
# The limits of each principal, such as the subject of a token. A backend that serves all your users is one principal
# too. If it needs more, raise these values, or give it a [[token]] entry with its own limits.
# On each node and gateway:
requests-per-second = 1000
append-bytes-per-second = "10MiB"
live-reads = 1000
# In the whole deployment:
streams = 100000
stored-bytes = "10GiB"

[tenants]
# A stream under tenants/NAME/ counts against the quota of the tenant NAME, instead of that of its creator.
streams = 10000
stored-bytes = "1GiB"

# Scopes for requests without a token:
# [anonymous]
# allow = ["read:public/"]
"""
_NODE_TEMPLATE = """\
# durable-streams serve --config {directory}/node.toml
auth-file = "{directory}/auth.toml"

[tls]
cert = "{directory}/node.crt"
key = "{directory}/node.key"
peer-cert = "{directory}/node.crt"
peer-key = "{directory}/node.key"
peer-ca = "{directory}/ca.crt"
"""


def configure(parser: CommandParser) -> None:
    """Define ``secure``."""
    parser.define(_run, _DESCRIPTION, _EPILOG)
    parser.add_argument("directory", metavar="DIR", help="the directory to create")
    parser.add_argument(
        "--host",
        metavar="HOST",
        type=_parse_host_pattern,
        action="append",
        default=[],
        help="a name, wildcard (*.NAME) or address of the nodes, in addition to localhost; repeatable",
    )
    parser.add_argument("--renew", action="store_true", help="only issue a new certificate for the same hosts")


@reports_config_errors
def _run(parser: CommandParser, argv: list[str], _environ: Mapping[str, str]) -> int:
    options = parser.parse_args(argv)
    directory = Path(options.directory).absolute()
    now = datetime.now(UTC)
    try:
        ca = _load_ca(directory) if options.renew else _initialize_directory(directory, now)
        hosts = dict.fromkeys([*LOCAL_HOSTS, *options.host, *_existing_hosts(directory / "node.crt")])
        node_cert = issue_certificate(ca, "durable-streams node", [*hosts], now, timedelta(days=CERT_VALIDITY_DAYS))
        _write_atomically(directory / "node.key", node_cert.key, secret=True)
        _write_atomically(directory / "node.crt", node_cert.certificate)
    except FileExistsError as error:
        raise ConfigError(
            f"cannot create the security files: {error.filename} already exists. Next step: name a new directory, or "
            "pass --renew to renew the certificate in an existing one"
        ) from None
    except (OSError, ValueError) as error:
        reason = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else str(error)
        raise ConfigError(f"cannot create the security files: {reason}") from None
    if options.renew:
        sys.stdout.write(f"written: {options.directory}/ node.crt, node.key\n")
        return 0
    sys.stdout.write(
        f"written: {options.directory}/ node.toml, auth.toml, node.crt, node.key, ca.crt, ca.key\n"
        f"limits:  review the rate limits and storage quotas in {options.directory}/auth.toml\n"
        f"next:    durable-streams serve --config {options.directory}/node.toml\n"
        f"then:    durable-streams token mint --auth-file {options.directory}/auth.toml --read chats/42 --ttl 1h\n"
    )
    return 0


def _parse_host_pattern(text: str) -> str:
    try:
        return WILDCARD_PREFIX * text.startswith(WILDCARD_PREFIX) + parse_host(text.removeprefix(WILDCARD_PREFIX))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _initialize_directory(directory: Path, now: datetime) -> CertKeyPair:
    directory.mkdir(parents=True, mode=0o700)
    _write_atomically(directory / ".gitignore", b"# This directory holds private keys. Never commit it.\n*\n")
    ca = create_ca("durable-streams cluster", now, timedelta(days=CA_VALIDITY_DAYS))
    _write_atomically(directory / "ca.key", ca.key, secret=True)
    _write_atomically(directory / "ca.crt", ca.certificate)
    _write_atomically(directory / "auth.toml", _AUTH_TEMPLATE.format(key=secrets.token_hex(32)).encode(), secret=True)
    _write_atomically(directory / "node.toml", _NODE_TEMPLATE.format(directory=directory).encode())
    return ca


def _existing_hosts(certificate: Path) -> list[str]:
    return subject_alt_names(certificate.read_bytes()) if certificate.exists() else []


def _load_ca(directory: Path) -> CertKeyPair:
    return CertKeyPair((directory / "ca.crt").read_bytes(), (directory / "ca.key").read_bytes())


def _write_atomically(path: Path, content: bytes, *, secret: bool = False) -> None:
    """Replace the file atomically, because a running node may reload it at any time."""
    temporary = path.with_name(path.name + ".new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600 if secret else 0o644)
    with open(descriptor, "wb") as file:
        file.write(content)
    temporary.replace(path)
