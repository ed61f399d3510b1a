"""``durable-streams token``: mint and revoke access tokens."""

import argparse
import sys
from collections.abc import Mapping
from pathlib import Path

from durable_streams_client import tokens
from durable_streams_client.cli import argtypes, common
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.client import Client
from durable_streams_proto.scopes import PATHLESS_SCOPES

DEFAULT_FILE = "auth.toml"

_EPILOG = """\
examples:
  durable-streams token mint --read chats/42 --ttl 1h          # for a browser that shows this chat
  durable-streams token mint --all '*' --allow admin --ttl 1d
  export DURABLE_STREAMS_TOKEN=$(durable-streams token mint --append logs/ --ttl 12h)

The signing key is in the cluster's auth file, which durable-streams secure creates. A path that ends with / matches
every stream below it, and * alone matches all streams. Paths are not percent-encoded. Repeat an option
to give several paths.

exit codes: 0 success, 2 usage error or no signing key
"""
_PATH_OPTIONS = {
    "--read": "allow reading PATH",
    "--append": "allow appending to PATH",
    "--create": "allow creating PATH",
    "--delete": "allow deleting and trimming PATH",
    "--list": "allow listing the streams under PATH",
    "--subscribe": "allow subscribing to PATH",
    "--wake": "allow using PATH as the wake stream of a subscription",
    "--all": "allow all operations on PATH",
}
_MINT = "Print a signed token. Its bearer has the given access until it expires. No node is contacted."
_REVOKE = "Revoke all tokens that any issuer has issued for a subject so far. Requires the revoke or admin scope."


def register(root: CommandParser) -> None:
    """Add the ``token`` commands."""
    root.add_command("token", "create and revoke access tokens", _configure)


def _configure(parser: CommandParser) -> None:
    parser.define(None, "Create and revoke access tokens.", _EPILOG)
    mint = parser.add_command("mint", "print a signed token")
    mint.define(_run, _MINT, _EPILOG)
    for option, help_text in _PATH_OPTIONS.items():
        mint.add_argument(option, metavar="PATH", action="append", default=[], help=help_text)
    mint.add_argument(
        "--allow", metavar="SCOPE", action="append", default=[], help=f"add a scope: {', '.join(PATHLESS_SCOPES)}"
    )
    mint.add_argument("--subject", metavar="NAME", default="", help="the token's subject; limits apply per subject")
    mint.add_argument("--ttl", metavar="TIME", type=argtypes.seconds, default=3600.0, help="lifetime (default 1h)")
    mint.add_argument(
        "--auth-file",
        dest="file",
        metavar="FILE",
        help=f"the cluster's auth file (default {common.AUTH_FILE_ENV}, else {DEFAULT_FILE})",
    )
    revoke = parser.add_command("revoke", "revoke the tokens of a subject")
    revoke.add_argument("subject", metavar="SUBJECT", help="the tokens' --subject, or sub claim")
    common.define_client_command(revoke, _revoke, _REVOKE, "examples:\n  durable-streams token revoke ann")


async def _revoke(client: Client, options: argparse.Namespace) -> int:
    await client.revoke_tokens(options.subject)
    return common.EXIT_OK


def _run(parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    options = parser.parse_args(argv)
    try:
        token = _mint(Path(options.file or environ.get(common.AUTH_FILE_ENV) or DEFAULT_FILE), options)
    except ValueError as error:
        return common.report_error(str(error), common.EXIT_USAGE)
    sys.stdout.write(f"{token}\n")
    return common.EXIT_OK


def _mint(path: Path, options: argparse.Namespace) -> str:
    """Return a signed token. Raises ValueError if there is no signing key, or a scope is missing or invalid."""
    try:
        key = tokens.signing_key(path)
    except OSError as error:
        advice = "pass the cluster's auth file with --auth-file, or create one with durable-streams secure"
        raise ValueError(f"{path}: {error.strerror}: {advice}") from None
    return tokens.mint(
        key,
        read=options.read,
        append=options.append,
        create=options.create,
        delete=options.delete,
        list=options.list,
        subscribe=options.subscribe,
        wake=options.wake,
        all=options.all,
        allow=options.allow,
        subject=options.subject,
        ttl_s=options.ttl,
    )
