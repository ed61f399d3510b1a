"""``durable-streams secure``: generate the certificates, signing key and settings of a secured cluster."""

import argparse
import os
import secrets
import sys
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

from durable_streams_client._internal.parsing import parse_host
from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.cli.process import reports_config_errors
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.net.pki import Papers, authority, hosts_of, vouched

LOCAL = ("localhost", "127.0.0.1", "::1")
WILD = "*."
CA_DAYS, DAYS = 3650, 825
"""Validity periods. 825 days is the maximum that browsers and operating systems accept from a private CA."""

_DESCRIPTION = """\
Create a directory with everything that secures a cluster: a certificate authority, a node certificate and a key that
signs tokens. Nodes that use it speak TLS to clients and peers, and require a token for every request.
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
_AUTH = """\
# Authentication and authorization for this cluster: see docs/security.md.
# Keep this file secret, and identical on every node. Changes take effect within five seconds.

[signing]
# The first key signs tokens, and all keys verify them. To rotate: append a new key, and move it to the front once every
# node has the file. Remove the old key after the last token that it signed has expired.
keys = ["{key}"]

# Scopes for requests without a token:
# [anonymous]
# allow = ["read:public/"]
"""
_NODE = """\
# durable-streams serve --config {folder}/node.toml
auth-file = "{folder}/auth.toml"

[tls]
cert = "{folder}/node.crt"
key = "{folder}/node.key"
peer-cert = "{folder}/node.crt"
peer-key = "{folder}/node.key"
peer-ca = "{folder}/ca.crt"
"""


def configure(parser: CommandParser) -> None:
    """Define ``secure``."""
    parser.define(_run, _DESCRIPTION, _EPILOG)
    parser.add_argument("folder", metavar="DIR", help="the directory to create")
    parser.add_argument(
        "--host",
        metavar="HOST",
        type=_host,
        action="append",
        default=[],
        help="a name, wildcard (*.NAME) or address of the nodes, in addition to localhost; repeatable",
    )
    parser.add_argument("--renew", action="store_true", help="only issue a new certificate for the same hosts")


@reports_config_errors
def _run(parser: CommandParser, argv: list[str], _environ: Mapping[str, str]) -> int:
    options = parser.parse_args(argv)
    folder = Path(options.folder).absolute()
    now = datetime.now(UTC)
    try:
        ca = _renewed(folder) if options.renew else _begun(folder, now)
        hosts = dict.fromkeys([*LOCAL, *options.host, *_hosts_before(folder / "node.crt")])
        papers = vouched(ca, "durable-streams node", [*hosts], now, timedelta(days=DAYS))
        _write(folder / "node.key", papers.key, secret=True)
        _write(folder / "node.crt", papers.certificate)
    except (OSError, ValueError) as error:
        words = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else str(error)
        raise ConfigError(f"cannot create the security files: {words}") from None
    sys.stdout.write(
        f"written: {options.folder}/ node.toml, auth.toml, node.crt, node.key, ca.crt, ca.key\n"
        f"next:    durable-streams serve --config {options.folder}/node.toml\n"
        f"then:    durable-streams token mint --auth-file {options.folder}/auth.toml --read chats/42 --ttl 1h\n"
    )
    return 0


def _host(given: str) -> str:
    try:
        return WILD * given.startswith(WILD) + parse_host(given.removeprefix(WILD))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _begun(folder: Path, now: datetime) -> Papers:
    folder.mkdir(parents=True, mode=0o700)
    ca = authority("durable-streams cluster", now, timedelta(days=CA_DAYS))
    _write(folder / "ca.key", ca.key, secret=True)
    _write(folder / "ca.crt", ca.certificate)
    _write(folder / "auth.toml", _AUTH.format(key=secrets.token_hex(32)).encode(), secret=True)
    _write(folder / "node.toml", _NODE.format(folder=folder).encode())
    return ca


def _hosts_before(certificate: Path) -> list[str]:
    return hosts_of(certificate.read_bytes()) if certificate.exists() else []


def _renewed(folder: Path) -> Papers:
    return Papers((folder / "ca.crt").read_bytes(), (folder / "ca.key").read_bytes())


def _write(path: Path, text: bytes, *, secret: bool = False) -> None:
    """Replace the file atomically, because a running node may reload it at any time."""
    new = path.with_name(path.name + ".new")
    handle = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600 if secret else 0o644)
    with open(handle, "wb") as file:
        file.write(text)
    new.replace(path)
