"""What commands that ask a cluster have in common: where it is, how long to wait, and what becomes of failures.

The options that say who asks a cluster, and who is believed to answer.

What comes on standard input, or in a file, in blocks: read by a thread that holds nobody up.

A thread of the event loop's own would be waited for at the end: an interrupt while nothing comes would do nothing.
"""

import argparse
import asyncio
import contextlib
import os
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path

from durable_streams_client import errors, tokens
from durable_streams_client.cli import argtypes as arguments
from durable_streams_client.cli.argtypes import AUTH_FILE_ENV, CA_ENV, TOKEN_ENV, is_here
from durable_streams_client.cli.output import printable
from durable_streams_client.client import Client
from durable_streams_client.transport.base import DEFAULT_TARGET
from durable_streams_client.transport.tls import Tls

SYSTEM = "system"


def add_identity(parser: argparse.ArgumentParser) -> None:
    """The options that say who asks, and who is believed to answer."""
    parser.add_argument(
        "--token",
        help=f"who you are, if the server asks for that (default {TOKEN_ENV}; for a node on this machine also what the "
        f"key in {AUTH_FILE_ENV} signs)",
    )
    parser.add_argument(
        "--ca",
        metavar="FILE",
        help=f"speak TLS, with servers that it vouches for (default {CA_ENV}); {SYSTEM}: whom this machine trusts",
    )
    parser.add_argument("--cert", metavar="FILE", help="what to show, to servers that ask for a certificate")
    parser.add_argument("--key", metavar="FILE", help="the key of --cert")


def take_identity(options: argparse.Namespace, environ: Mapping[str, str]) -> None:
    """What was not given on the command line, but for ``target``; and make ``options.tls`` of it. Raises ValueError."""
    options.token = options.token or environ.get(TOKEN_ENV) or None
    if options.token is None and all(map(is_here, options.target)):
        options.token = _own_token(environ.get(AUTH_FILE_ENV))
    ca = options.ca or environ.get(CA_ENV) or None
    options.tls = None
    if ca is not None or options.cert is not None or options.key is not None:
        options.tls = Tls(None if ca == SYSTEM else ca, options.cert, options.key)


def _own_token(auth_file: str | None) -> Callable[[], str] | None:
    """Of whoever may read the cluster's auth-file, as in a node's container: they may do everything anyway.

    It is for the node beside that file. Sent to whatever ``--target`` names, it would let others do everything, too.

    Raises ValueError: there is no such file.
    """
    if not auth_file:
        return None
    try:
        key = tokens.signing_key(Path(auth_file))
    except OSError as error:
        raise ValueError(f"environment {AUTH_FILE_ENV}: {auth_file}: {error.strerror}") from None
    except ValueError:
        return None  # Tokens of that cluster are made elsewhere.
    return lambda: tokens.mint(key, allow=["all:*", "admin", "proxy"], subject="operator")


EXIT_OK, EXIT_FAILED, EXIT_USAGE, EXIT_MISSING, EXIT_UNKNOWN, EXIT_INTERRUPTED = 0, 1, 2, 3, 4, 130
EXIT_CODES = (
    "exit codes: 0 done, 1 refused or nobody answers, 2 bad usage, 3 no such stream, 4 nobody knows whether it was "
    "done, 130 interrupted"
)
PROBE_S = 3.0

Command = Callable[[Client, argparse.Namespace], Awaitable[int]]


def add_common(parser: argparse.ArgumentParser) -> None:
    """The options of every such command."""
    parser.add_argument(
        "--target",
        metavar="HOST:GRPC,...|URL",
        type=arguments.cluster,
        help=f"the cluster (default {arguments.TARGET_ENV}, else {DEFAULT_TARGET})",
    )
    add_identity(parser)
    parser.add_argument(
        "--timeout",
        metavar="TIME",
        type=arguments.seconds,
        default=30.0,
        help="how long to go on trying what fails (default 30s)",
    )


def take_environment(parser: argparse.ArgumentParser, options: argparse.Namespace, environ: Mapping[str, str]) -> None:
    """What was not given on the command line."""
    if options.target is None:
        try:
            options.target = arguments.cluster(environ.get(arguments.TARGET_ENV) or DEFAULT_TARGET)
        except argparse.ArgumentTypeError as error:
            parser.error(f"environment {arguments.TARGET_ENV}: {error}")
    try:
        take_identity(options, environ)
    except ValueError as error:
        parser.error(str(error))


def run(command: Command, options: argparse.Namespace) -> int:
    """Run it against the cluster that the options name, and say what went wrong; the exit code."""
    # gRPC's C core writes lines of its own among ours; to be said before its first channel.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        return asyncio.run(_run(command, options))
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        # Whoever read has what it wanted; Python must not find the same out at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_OK
    except errors.DurableStreamError as error:
        about = f"{path}: " if (path := getattr(options, "path", "")) else ""
        return failed(f"{about}{error}", code_of(error))
    except OSError as error:
        return failed(f"{error.filename or ''}{': ' if error.filename else ''}{error.strerror or error}", EXIT_FAILED)
    except ValueError as error:
        return failed(str(error), EXIT_USAGE)
    except RecursionError:
        return failed("the JSON is nested too deeply", EXIT_USAGE)


def failed(text: str, code: int) -> int:
    """Say what went wrong; the exit code."""
    sys.stderr.write(f"durable-streams: error: {printable(text)}\n")
    return code


def code_of(error: errors.DurableStreamError) -> int:
    """What a failure is to a shell."""
    if isinstance(error, errors.StreamNotFoundError | errors.SubscriptionNotFoundError):
        return EXIT_MISSING
    return EXIT_UNKNOWN if error.maybe_applied else EXIT_FAILED


async def _run(command: Command, options: argparse.Namespace) -> int:
    async with Client(options.target, token=options.token, tls=options.tls, timeout_s=options.timeout) as client:
        if not options.target[0].startswith("http"):
            await _somebody_listens(options.target)
        return await command(client, options)


async def _somebody_listens(targets: list[str]) -> None:
    """Find out at once that nobody is there at all: a client would go on trying."""
    for target in targets:
        host, _, port = target.rpartition(":")
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(PROBE_S):
                _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
            writer.close()
            return
    where = targets[0] if len(targets) == 1 else f"any of {', '.join(targets)}"
    raise errors.UnavailableError(
        f"nobody listens at {where}. Next step: start a node with durable-streams serve; or name one that runs, by its "
        "--grpc address, with --target HOST:PORT"
    )


BLOCK_BYTES = 256 * 1024
AHEAD = 4
"""Blocks that are read before they are asked for."""


async def blocks(descriptor: int) -> AsyncIterator[bytes]:
    """Until there are no more. Raises OSError."""
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[bytes | OSError] = asyncio.Queue()
    room = threading.Semaphore(AHEAD)

    def read() -> None:
        found: bytes | OSError = b"?"
        while found and not isinstance(found, OSError):
            room.acquire()
            try:
                found = os.read(descriptor, BLOCK_BYTES)
            except OSError as error:
                found = error
            try:
                loop.call_soon_threadsafe(queue.put_nowait, found)
            except RuntimeError:
                return  # The loop is closed: nobody asks any more.

    threading.Thread(target=read, name="input", daemon=True).start()
    while True:
        block = await queue.get()
        room.release()
        if isinstance(block, OSError):
            raise block
        if not block:
            return
        yield block
