"""The entry point of ``durable-streams``, and the root of the command tree."""

import difflib
import io
import os
import sys
from collections.abc import Mapping, Sequence
from importlib.metadata import entry_points, version

from durable_streams_client.cli import (
    bench,
    completion,
    import_export,
    jobs,
    migrate,
    postgres,
    prefixes,
    stream_management,
    stream_reads,
    stream_writes,
    subscriptions,
    token,
)
from durable_streams_client.cli.common import (
    EXIT_INTERRUPTED,
    EXIT_OK,
    EXIT_USAGE,
    discard_output,
    report_error,
    report_os_error,
)
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.cli.signals import die_of_sigint
from durable_streams_common.platforms import describe_linux_requirement, describe_python_requirement, is_python_too_new

ENTRY_POINT_GROUP = "durable_streams.commands"
"""Each entry point is a function that takes the root parser and adds commands to it."""

_EPILOG = """\
Run durable-streams COMMAND --help for the options of a command.

examples:
  durable-streams serve --data-dir ./data
  durable-streams append hello --create -e 'first\\n'  # in another terminal
  durable-streams read hello --live
  curl -i -X PUT  http://127.0.0.1:4437/v1/stream/hello -H 'Content-Type: text/plain'
  curl -i -X POST http://127.0.0.1:4437/v1/stream/hello -H 'Content-Type: text/plain' -d 'first'
  curl -i 'http://127.0.0.1:4437/v1/stream/hello?offset=-1'

  durable-streams cluster up                          # three nodes in this terminal
  durable-streams admin status
  durable-streams gateway --target HOST:4438
"""


def main(argv: Sequence[str] | None = None, environ: Mapping[str, str] | None = None) -> int:
    """Run one command and return its exit code. The arguments default to those of the process.

    If Ctrl-C interrupts the command, the process dies of SIGINT after the command's cleanup.
    """
    try:
        code = _run(list(sys.argv[1:] if argv is None else argv), os.environ if environ is None else environ)
        return _flush_output(code)
    except KeyboardInterrupt:
        die_of_sigint()
        return EXIT_INTERRUPTED


def _run(arguments: list[str], environ: Mapping[str, str]) -> int:
    _reopen_standard_streams()
    _buffer_standard_output()
    if sys.platform == "win32":
        _write_utf8()
    parser = build_parser()
    try:
        if not arguments:
            parser.print_help(sys.stderr)
            return EXIT_USAGE
        if arguments[0] in ("-h", "--help", "help"):
            parser.print_help()
            return EXIT_OK
        if arguments[0] not in (*parser.commands, "-V", "--version"):
            return _report_unknown_command(parser, arguments[0])
        return parser.run(arguments, environ)
    except SystemExit as exit_:  # argparse has printed the help or a usage error
        return EXIT_USAGE if exit_.code else EXIT_OK
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package.startswith("durable_streams"):
            raise  # The installation is broken, and installing optional dependencies would not help.
        command = " ".join(arguments[: 2 if arguments[0] == "admin" else 1])
        if sys.platform == "win32":  # The server's packages cannot be installed there.
            return report_error(describe_linux_requirement(command), EXIT_USAGE)
        extra = "postgres" if command == "postgres" else "cluster"
        if extra == "cluster" and is_python_too_new():
            return report_error(describe_python_requirement(command), EXIT_USAGE)
        sys.stderr.write(
            f"durable-streams: {command} needs the package {package!r}, which is not installed; try:\n"
            f"  pip install 'durable-streams-cluster[{extra}]'\n"
        )
        return EXIT_USAGE


def build_parser() -> CommandParser:
    """Return the root of the command tree."""
    root = CommandParser(
        prog="durable-streams",
        usage="durable-streams COMMAND [OPTIONS]",
        description="Durable, replicated streams addressed by URL.",
        epilog=_EPILOG,
    )
    root.add_argument("-V", "--version", action="version", version=f"%(prog)s {version('durable-streams-cluster')}")
    for module in (
        stream_writes,
        stream_reads,
        jobs,
        stream_management,
        prefixes,
        import_export,
        migrate,
        bench,
        subscriptions,
        postgres,
        token,
        completion,
    ):
        module.register(root)
    root.add_command("admin", "inspect a deployment, change its members, back it up", _configure_admin)
    for entry_point in entry_points(group=ENTRY_POINT_GROUP):
        entry_point.load()(root)
    return root


def _configure_admin(parser: CommandParser) -> None:
    from durable_streams_client.cli import admin  # Imports gRPC, which is slow to load.

    admin.configure(parser)


def _report_unknown_command(root: CommandParser, command: str) -> int:
    matches = difflib.get_close_matches(command, root.commands, n=1)
    hint = f"; did you mean {matches[0]!r}?" if matches else ""
    sys.stderr.write(f"durable-streams: error: unknown command {command!r}{hint}\nTry: durable-streams --help\n")
    return EXIT_USAGE


def _reopen_standard_streams() -> None:
    """Open /dev/null on any closed standard descriptor, so that output cannot go to the next file opened."""
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # Takes the lowest free descriptor, which is this one.
            setattr(sys, name, os.fdopen(descriptor, "w" if descriptor else "r", closefd=False))


def _buffer_standard_output() -> None:
    """Replace unbuffered standard output, as with ``PYTHONUNBUFFERED``, by line-buffered output.

    If a disk fills up during an unbuffered write, Python drops the rest of the data and raises no error.
    """
    stream = sys.__stdout__
    if stream is not None and stream is sys.stdout and isinstance(stream.buffer, io.FileIO):
        sys.stdout = os.fdopen(
            stream.fileno(), "w", buffering=1, encoding=stream.encoding, errors=stream.errors, closefd=False
        )


def _flush_output(code: int) -> int:
    """Flush standard output, and return the final exit code. A failed flush at Python's exit would make it 120."""
    try:
        sys.stdout.flush()
    except OSError as error:
        discard_output()
        if code == EXIT_OK and not isinstance(error, BrokenPipeError):
            return report_os_error(error)
    return code


def _write_utf8() -> None:
    """Encode the output as UTF-8. For a pipe or a file, Windows uses a code page that lacks most characters."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors=stream.errors)
