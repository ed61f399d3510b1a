"""``durable-streams token mint``: a token that says what may be done."""

import argparse
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from durable_streams_client import tokens
from durable_streams_client.cli import argtypes as arguments

EXIT_OK, EXIT_USAGE = 0, 2
DEFAULT_FILE = "auth.toml"

_EPILOG = """\
examples:
  durable-streams token mint --read chats/42 --ttl 1h          # for a browser that shows this chat
  durable-streams token mint --allow all:* --allow admin --ttl 1d
  export DURABLE_STREAMS_TOKEN=$(durable-streams token mint --append logs/ --ttl 12h)

The key that signs is in the cluster's auth-file: durable-streams secure makes one. A path that ends with / stands for
all that is below it, and * for every stream. What else --allow takes: docs/security.md.

exit codes: 0 done, 2 bad usage, or no key
"""
_MINT = "Print a token. Whoever has it can do what it says until it ends: no node has to know of it."


def run(argv: Sequence[str], environ: Mapping[str, str]) -> int:
    """Run ``token ...`` and return the exit code; ``argv`` is what comes after it."""
    try:
        options = build().parse_args(list(argv))
        sys.stdout.write(
            f"{_mint(Path(options.file or environ.get(arguments.AUTH_FILE_ENV) or DEFAULT_FILE), options)}\n"
        )
    except SystemExit as exit_:  # argparse has printed help (0) or its complaint (2)
        return EXIT_USAGE if exit_.code else EXIT_OK
    except ValueError as error:
        sys.stderr.write(f"durable-streams: error: {error}\n")
        return EXIT_USAGE
    return EXIT_OK


def build() -> argparse.ArgumentParser:
    """The parser of all actions."""
    parser = argparse.ArgumentParser(
        prog="durable-streams token",
        description="Make tokens that say what may be done.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    mint = actions.add_parser(
        "mint",
        help="print a token",
        description=_MINT,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    for name, does in (("read", "be read"), ("append", "be appended to"), ("create", "be created")):
        mint.add_argument(f"--{name}", metavar="PATH", action="append", default=[], help=f"what may {does}")
    mint.add_argument("--allow", metavar="GRANT", action="append", default=[], help="more, such as delete:chats/42")
    mint.add_argument("--subject", metavar="NAME", default="", help="who it is for; limits are kept by subject")
    mint.add_argument(
        "--ttl", metavar="TIME", type=arguments.seconds, default=3600.0, help="how long it holds (default 1h)"
    )
    mint.add_argument(
        "--auth-file",
        dest="file",
        metavar="FILE",
        help=f"of the cluster (default {arguments.AUTH_FILE_ENV}, else {DEFAULT_FILE})",
    )
    return parser


def _mint(path: Path, options: argparse.Namespace) -> str:
    """Raises ValueError: there is no key, or nothing to allow."""
    try:
        key = tokens.signing_key(path)
    except OSError as error:
        advice = "name the cluster's auth-file with --auth-file, or make one with durable-streams secure"
        raise ValueError(f"{path}: {error.strerror}: {advice}") from None
    return tokens.mint(
        key,
        read=options.read,
        append=options.append,
        create=options.create,
        allow=options.allow,
        subject=options.subject,
        ttl_s=options.ttl,
    )
