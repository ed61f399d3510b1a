"""Code shared by the client commands: connection options, credentials, exit codes and input."""

import argparse
import asyncio
import contextlib
import os
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import urlsplit

from durable_streams_client import errors, tokens
from durable_streams_client.cli import argtypes
from durable_streams_client.cli.output import printable
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.client import Client
from durable_streams_client.transport.base import DEFAULT_TARGET
from durable_streams_client.transport.tls import Tls
from durable_streams_common.home import expand_home
from durable_streams_common.parsing import split_address
from durable_streams_common.text_files import NotUtf8Error
from durable_streams_proto.scopes import OPERATOR_SUBJECT

TARGET_ENV = "DURABLE_STREAMS_TARGET"
TOKEN_ENV = "DURABLE_STREAMS_TOKEN"  # noqa: S105  # the name of a variable, not a secret
CA_ENV = "DURABLE_STREAMS_CA"
CERT_ENV = "DURABLE_STREAMS_CERT"
KEY_ENV = "DURABLE_STREAMS_KEY"
AUTH_FILE_ENV = "DURABLE_STREAMS_AUTH_FILE"
SYSTEM_CA = "system"

EXIT_OK = 0
EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_NOT_FOUND = 3
EXIT_OUTCOME_UNKNOWN = 4
EXIT_INTERRUPTED = 130
EXIT_CODES = (
    "exit codes: 0 success, 1 rejected or unreachable, 2 usage error, 3 not found, 4 outcome unknown, 130 interrupted"
)

PROBE_TIMEOUT_S = 3.0
BLOCK_BYTES = 256 * 1024
READ_AHEAD_BLOCKS = 4

ClientCommand = Callable[[Client, argparse.Namespace], Awaitable[int]]


# --- Options


def add_output_option(parser: argparse.ArgumentParser) -> None:
    """Add ``--output``."""
    parser.add_argument(
        "-o", "--output", choices=("table", "json"), default="table", help="output format (default table)"
    )


def add_connection_options(
    parser: argparse.ArgumentParser, *, grpc_only: bool = False, timeout_s: float = 30.0
) -> None:
    """Add the target, credential and timeout options. Complete them after parsing with :func:`resolve_connection`."""
    parse_target = argtypes.targets if grpc_only else argtypes.cluster
    parser.set_defaults(parse_target=parse_target)
    parser.add_argument(
        "--target",
        metavar="HOST:GRPC,..." if grpc_only else "HOST:GRPC,...|URL",
        type=parse_target,
        help=f"the addresses of nodes or gateways (default {TARGET_ENV}, else {DEFAULT_TARGET})",
    )
    parser.add_argument(
        "--token",
        help=f"bearer token (default {TOKEN_ENV}; if unset and the node is local, minted from {AUTH_FILE_ENV})",
    )
    parser.add_argument(
        "--ca",
        metavar="FILE",
        help=f"use TLS and trust this CA (default {CA_ENV}); '{SYSTEM_CA}' uses the system's trust store",
    )
    parser.add_argument("--cert", metavar="FILE", help=f"client certificate, for mutual TLS (default {CERT_ENV})")
    parser.add_argument("--key", metavar="FILE", help=f"private key of --cert (default {KEY_ENV})")
    parser.add_argument(
        "--timeout",
        metavar="TIME",
        type=argtypes.seconds,
        default=timeout_s,
        help=f"how long to retry a failing request (default {timeout_s:g}s)",
    )


def resolve_connection(
    parser: argparse.ArgumentParser, options: argparse.Namespace, environ: Mapping[str, str]
) -> None:
    """Fill in missing connection options from the environment, and set ``options.tls``. Exits on a usage error."""
    try:
        options.target = options.target or options.parse_target(environ.get(TARGET_ENV) or DEFAULT_TARGET)
        resolve_credentials(options, environ)
    except argparse.ArgumentTypeError as error:
        parser.error(f"environment {TARGET_ENV}: {error}")
    except ValueError as error:
        parser.error(str(error))


def resolve_credentials(options: argparse.Namespace, environ: Mapping[str, str]) -> None:
    """Set ``options.token`` and ``options.tls`` from the flags and the environment. Raises ValueError."""
    options.token = options.token or environ.get(TOKEN_ENV) or None
    if options.token is None and all(map(_is_loopback, options.target)):
        options.token = _operator_token(environ.get(AUTH_FILE_ENV))
    ca = options.ca or environ.get(CA_ENV) or None
    certificate = options.cert or environ.get(CERT_ENV) or None
    key = options.key or environ.get(KEY_ENV) or None
    options.tls = None
    if ca is not None or certificate is not None or key is not None:
        options.tls = Tls(None if ca == SYSTEM_CA else ca, certificate, key)


def _is_loopback(target: str) -> bool:
    host = urlsplit(target if "://" in target else f"//{target}").hostname or ""
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def _operator_token(auth_file: str | None) -> Callable[[], str] | None:
    """Return a function that mints full-access tokens, signed with the key in the cluster's auth file.

    A user who can read that file, for example in a node's container, has full access anyway. The caller must send the
    token only to a loopback target: any other host could use it against the cluster.

    Raises:
        ValueError: The file cannot be read.
    """
    if not auth_file:
        return None
    path = Path(expand_home(auth_file))  # Outside the try block, which ignores a ValueError.
    try:
        key = tokens.signing_key(path)
    except OSError as error:
        raise ValueError(f"environment {AUTH_FILE_ENV}: {auth_file}: {error.strerror}") from None
    except NotUtf8Error as error:
        raise ValueError(f"environment {AUTH_FILE_ENV}: {error}") from None
    except ValueError:
        return None  # The file has no signing key: this cluster uses an external token issuer.
    return lambda: tokens.mint(key, all="*", allow=["admin", "proxy"], subject=OPERATOR_SUBJECT)


# --- Running a command


def define_client_command(parser: CommandParser, command: ClientCommand, description: str, epilog: str) -> None:
    """Make ``parser`` run ``command`` with a connected client. Call this after adding the command's own options."""
    parser.define(partial(_handle, command), description, f"{epilog}\n\n{EXIT_CODES}")
    add_connection_options(parser)


def _handle(command: ClientCommand, parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    options = parser.parse_intermixed_args(argv)
    resolve_connection(parser, options, environ)
    return run(command, options)


def run(command: ClientCommand, options: argparse.Namespace) -> int:
    """Run ``command`` against the cluster that the options name. Report any failure and return the exit code."""
    # Silence gRPC's C core, which logs to standard error. This must be set before the first channel opens.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        return asyncio.run(_run(command, options))
    except BrokenPipeError:
        discard_output()
        return EXIT_OK
    except errors.DurableStreamError as error:
        prefix = f"{path}: " if (path := getattr(options, "path", "")) else ""
        return report_error(f"{prefix}{error}", _exit_code(error))
    except OSError as error:
        return report_os_error(error)
    except ValueError as error:
        return report_error(str(error), EXIT_USAGE)
    except RecursionError:
        return report_error("the JSON is nested too deeply", EXIT_USAGE)


def split_command(argv: list[str]) -> tuple[list[str], list[str]]:
    """Return the arguments before the first ``--``, and the command after it."""
    end = argv.index("--") if "--" in argv else len(argv)
    return argv[:end], argv[end + 1 :]


def discard_output() -> None:
    """Redirect standard output after its reader has closed the pipe, or Python's final flush fails too."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def format_error(text: str) -> str:
    """Return the line that reports an error."""
    return f"durable-streams: error: {printable(text)}"


def report_error(text: str, code: int) -> int:
    """Print an error message and return ``code``."""
    sys.stderr.write(f"{format_error(text)}\n")
    return code


def report_os_error(error: OSError) -> int:
    """Print an operating system error with its file name, if any, and return the exit code."""
    return report_error(f"{error.filename or ''}{': ' if error.filename else ''}{error.strerror or error}", EXIT_FAILED)


def _exit_code(error: errors.DurableStreamError) -> int:
    """Return the exit code for an SDK error."""
    if isinstance(error, errors.StreamNotFoundError | errors.SubscriptionNotFoundError):
        return EXIT_NOT_FOUND
    return EXIT_OUTCOME_UNKNOWN if error.maybe_applied else EXIT_FAILED


async def _run(command: ClientCommand, options: argparse.Namespace) -> int:
    async with Client(options.target, token=options.token, tls=options.tls, timeout_s=options.timeout) as client:
        if not options.target[0].startswith("http"):
            await _check_reachable(options.target)
        await client.session.transport.check_connection(min(PROBE_TIMEOUT_S, options.timeout))
        return await command(client, options)


async def _check_reachable(targets: list[str]) -> None:
    """Fail at once if no target accepts connections. The client would retry until its timeout."""
    for target in targets:
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                _, writer = await asyncio.open_connection(*split_address(target))
            writer.close()
            return
    addresses = targets[0] if len(targets) == 1 else f"any of {', '.join(targets)}"
    raise errors.UnavailableError(
        f"cannot connect to {addresses}. Next step: start a node with durable-streams serve, or pass the --grpc "
        "address of a running node with --target HOST:PORT"
    )


# --- Input


async def read_blocks(descriptor: int) -> AsyncIterator[bytes]:
    """Yield blocks from a file descriptor until end of file. Raises OSError.

    A daemon thread does the reading. An executor thread would make Ctrl-C hang until input arrives, because the event
    loop joins its executor threads at exit.
    """
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[bytes | OSError] = asyncio.Queue()
    permits = threading.Semaphore(READ_AHEAD_BLOCKS)

    def read() -> None:
        result: bytes | OSError = b"?"
        while result and not isinstance(result, OSError):
            permits.acquire()
            try:
                result = os.read(descriptor, BLOCK_BYTES)
            except OSError as error:
                result = error
            try:
                loop.call_soon_threadsafe(queue.put_nowait, result)
            except RuntimeError:
                return  # The event loop is closed.

    threading.Thread(target=read, name="input", daemon=True).start()
    while True:
        block = await queue.get()
        permits.release()
        if isinstance(block, OSError):
            raise block
        if not block:
            return
        yield block
