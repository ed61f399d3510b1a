"""``durable-streams secure``: generate the certificates, signing key and settings of a secured cluster."""

import argparse
import os
import secrets
import stat
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from durable_streams_client.cli import path_types
from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.cli.process import reports_config_errors
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.net.pki import (
    CertKeyPair,
    create_ca,
    has_matching_key,
    is_issued_by,
    issue_certificate,
    split_bundle,
    subject_alt_names,
)
from durable_streams_common.fsync import delete_temporary_files, open_atomic
from durable_streams_common.parsing import parse_host
from durable_streams_common.text_files import read_pem

LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
NODE_COMMON_NAME = "durable-streams node"
"""A name that all nodes share. If it changed, a renewed node and an old one could reject each other."""
WILDCARD_PREFIX = "*."
CA_VALIDITY_DAYS = 3650
CERT_VALIDITY_DAYS = 825
"""Validity periods. 825 days is the maximum that browsers and operating systems accept from a private CA."""

_DESCRIPTION = """\
Create a directory with everything that secures a cluster: a certificate authority, a node certificate and a key that
signs tokens. Nodes and gateways that use its settings files speak TLS, and require a token for every request.
The file auth.toml sets rate limits and storage quotas for each principal and tenant; adjust them to your workload.
The directory contains a .gitignore file, so that git ignores the keys.
"""
_EPILOG = """\
examples:
  durable-streams secure ./secure
  durable-streams serve --config ./secure/node.toml
  durable-streams gateway --config ./secure/gateway.toml --target localhost:4438
  durable-streams token mint --auth-file ./secure/auth.toml --read chats/42 --ttl 1h

  durable-streams secure ./secure --host a.example --host b.example --host c.example    # copy it to every node

Clients verify the nodes with --ca DIR/ca.crt, or by adding that file to their system's trust store. Anyone with ca.key
can impersonate a node, so store it elsewhere. You need it again to renew the certificate for the same hosts:
durable-streams secure DIR --renew. The new node.key keeps its owner, its group and the group's read permission.

To replace the CA without downtime, run --add-ca, --renew and --remove-old-cas, in this order. After each step, copy the
files that it has written to every machine that uses them, and wait five seconds. You do not need the old ca.key.
Open connections are not checked again, and a running SDK client may still trust a removed CA. If a key has leaked,
finish by restarting the nodes, gateways and clients, one at a time.

exit codes: 0 success, 2 usage error, the directory already exists, or its files do not allow this step
"""
_AUTH_TEMPLATE = """\
# Authentication and authorization for this cluster: see docs/operations/auth-file.md.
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
_GATEWAY_TEMPLATE = """\
# durable-streams gateway --config {directory}/gateway.toml --target HOST:4438
auth-file = "{directory}/auth.toml"
target-ca = "{directory}/ca.crt"

# Remove this table if a load balancer terminates TLS. The gateway then needs neither of these files.
[tls]
cert = "{directory}/node.crt"
key = "{directory}/node.key"
"""
_INITIAL_REPORT = """\
written: {directory}/ node.toml, gateway.toml, auth.toml, node.crt, node.key, ca.crt, ca.key
limits:  review the rate limits and storage quotas in {directory}/auth.toml
next:    durable-streams serve --config {directory}/node.toml
then:    durable-streams token mint --auth-file {directory}/auth.toml --read chats/42 --ttl 1h
"""
_RENEW_REPORT = "written: {directory}/ node.crt, node.key\n"
_ADD_CA_REPORT = """\
written: {directory}/ ca.crt, ca.key
next:    copy ca.crt to every node, gateway and client, and wait five seconds
then:    durable-streams secure {directory} --renew
"""
_REMOVE_OLD_CAS_REPORT = """\
written: {directory}/ ca.crt
next:    once every node and gateway has the new node.crt, copy ca.crt to them and to every client
then:    move the new ca.key to a safe place, where it replaces the old one
"""


def configure(parser: CommandParser) -> None:
    """Define ``secure``."""
    parser.define(_run, _DESCRIPTION, _EPILOG)
    parser.add_argument("directory", metavar="DIR", type=path_types.local_path, help="the directory to create")
    parser.add_argument(
        "--host",
        metavar="HOST",
        type=_parse_host_pattern,
        action="append",
        default=[],
        help="a name, wildcard (*.NAME) or address of the nodes and gateways, in addition to localhost; repeatable",
    )
    step = parser.add_mutually_exclusive_group()
    step.add_argument("--renew", action="store_true", help="only issue a new certificate for the same hosts")
    step.add_argument("--add-ca", action="store_true", help="add a new CA to ca.crt, and replace ca.key with its key")
    step.add_argument("--remove-old-cas", action="store_true", help="keep only the newest CA in ca.crt")


@reports_config_errors
def _run(parser: CommandParser, argv: list[str], _environ: Mapping[str, str]) -> int:
    options = parser.parse_args(argv)
    if options.host and (options.add_ca or options.remove_old_cas):
        parser.error("--host has no effect in this step; pass it with --renew")
    name = options.directory
    directory = Path(name).absolute()
    now = datetime.now(UTC)
    try:
        if options.add_ca:
            _add_ca(directory, _read_cas(directory), now)
            report = _ADD_CA_REPORT
        elif options.remove_old_cas:
            _remove_old_cas(directory)
            report = _REMOVE_OLD_CAS_REPORT
        elif options.renew:
            _issue_node_certificate(directory, options.host, now)
            report = _RENEW_REPORT
        else:
            _initialize_directory(directory, now)
            _issue_node_certificate(directory, options.host, now)
            report = _INITIAL_REPORT
    except FileExistsError as error:
        raise ConfigError(
            f"cannot create the security files: {error.filename} already exists. Next step: name a new directory, or "
            "pass --renew to renew the certificate in an existing one"
        ) from None
    except (OSError, ValueError) as error:
        reason = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else str(error)
        raise ConfigError(f"cannot create the security files: {reason}") from None
    sys.stdout.write(report.format(directory=name))
    return 0


def _parse_host_pattern(text: str) -> str:
    try:
        return WILDCARD_PREFIX * text.startswith(WILDCARD_PREFIX) + parse_host(text.removeprefix(WILDCARD_PREFIX))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _initialize_directory(directory: Path, now: datetime) -> None:
    directory.mkdir(parents=True, mode=0o700)
    _write_atomically(directory / ".gitignore", b"# This directory holds private keys. Never commit it.\n*\n")
    _add_ca(directory, [], now)
    _write_atomically(directory / "auth.toml", _AUTH_TEMPLATE.format(key=secrets.token_hex(32)).encode(), secret=True)
    _write_atomically(directory / "node.toml", _NODE_TEMPLATE.format(directory=directory).encode())
    _write_atomically(directory / "gateway.toml", _GATEWAY_TEMPLATE.format(directory=directory).encode())


def _add_ca(directory: Path, old_cas: Sequence[bytes], now: datetime) -> None:
    # The name is unique, because TLS libraries look up an issuer by its name.
    ca = create_ca(f"durable-streams cluster {secrets.token_hex(4)}", now, timedelta(days=CA_VALIDITY_DAYS))
    # Only the caller gets the CA key. A service user could otherwise obtain it by creating a file with this name.
    _write_atomically(directory / "ca.key", ca.key, secret=True, keeps_access=False)
    _write_atomically(directory / "ca.crt", b"".join([ca.certificate, *old_cas]))


def _remove_old_cas(directory: Path) -> None:
    newest = _read_cas(directory)[0]
    if not is_issued_by(read_pem(directory / "node.crt"), newest):
        raise ConfigError(
            "cannot remove the old CAs, because one of them has issued node.crt. Next step: run this command with "
            "--renew, and copy node.crt and node.key to every node and gateway"
        )
    _write_atomically(directory / "ca.crt", newest)


def _issue_node_certificate(directory: Path, new_hosts: Sequence[str], now: datetime) -> None:
    ca = _load_ca(directory)
    hosts = dict.fromkeys([*LOCAL_HOSTS, *new_hosts, *_existing_hosts(directory / "node.crt")])
    node_cert = issue_certificate(ca, NODE_COMMON_NAME, [*hosts], now, timedelta(days=CERT_VALIDITY_DAYS))
    _write_atomically(directory / "node.key", node_cert.key, secret=True)
    _write_atomically(directory / "node.crt", node_cert.certificate)


def _existing_hosts(certificate: Path) -> list[str]:
    return subject_alt_names(read_pem(certificate)) if certificate.exists() else []


def _read_cas(directory: Path) -> list[bytes]:
    """Return the trusted CA certificates, newest first."""
    return split_bundle(read_pem(directory / "ca.crt"))


def _load_ca(directory: Path) -> CertKeyPair:
    certificate = _read_cas(directory)[0]
    try:
        key = read_pem(directory / "ca.key")
    except FileNotFoundError:
        raise ConfigError(
            "cannot renew the certificate: ca.key is missing. Next step: put it back into the directory. If it is "
            "lost, create a new CA with --add-ca"
        ) from None
    ca = CertKeyPair(certificate, key)
    if not has_matching_key(ca):
        raise ConfigError(
            "cannot renew the certificate: ca.key does not belong to the first CA in ca.crt. Next step: put the key "
            "of that CA into the directory, or create a new CA with --add-ca"
        )
    return ca


def _write_atomically(path: Path, content: bytes, *, secret: bool = False, keeps_access: bool = True) -> None:
    """Replace the file atomically, because a running node may reload it at any time.

    Args:
        path: The file to create or replace.
        content: The new content.
        secret: Whether to hide the file from other users.
        keeps_access: Whether a replaced file keeps its owner, its group and the group's read permission.
    """
    delete_temporary_files(path)
    mode = 0o600 if secret else 0o644
    # The permissions depend on neither the umask nor, except for the group's, the replaced file.
    with open_atomic(path, mode=0o600, keeps_access=False) as file:
        if keeps_access and path.exists():
            _copy_access(path, file.fileno(), mode)
        else:
            os.fchmod(file.fileno(), mode)
        file.write(content)


def _copy_access(path: Path, descriptor: int, mode: int) -> None:
    """Give an open file the owner and the group of ``path``, and ``mode`` with that group's read permission.

    Raises:
        ConfigError: The caller may not set the owner or the group, and one of them would lose access.
    """
    previous = path.stat()
    group_read = previous.st_mode & stat.S_IRGRP
    try:
        os.fchown(descriptor, previous.st_uid, previous.st_gid)
    except PermissionError:
        is_public = bool(mode & stat.S_IROTH)
        has_other_readers = previous.st_uid != os.geteuid() or bool(group_read)
        if has_other_readers and not is_public:
            raise ConfigError(
                f"cannot replace {path}: this user may not give the new file the same owner and group "
                f"({previous.st_uid}:{previous.st_gid}). Next step: run this command as root"
            ) from None
    os.fchmod(descriptor, mode | group_read)
