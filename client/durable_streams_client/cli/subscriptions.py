"""``durable-streams sub``: subscriptions, and work on them, from a shell."""

import argparse
import asyncio
import dataclasses
import json
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence

from durable_streams_client._internal.encoding import messages_of
from durable_streams_client.cli import argtypes as arguments
from durable_streams_client.cli import common
from durable_streams_client.cli.output import printable, table
from durable_streams_client.client import Client
from durable_streams_client.subscriptions.subscription import SubscriptionInfo
from durable_streams_client.subscriptions.worker import Work

_EPILOG = f"""\
A subscription remembers, of many streams, how much is done, and wakes somebody when there is more: a webhook, or one of
any number of workers, of whom one has its work at a time.

examples:
  durable-streams sub create agents 'chats/*'                    # of which workers claim the work
  durable-streams sub work agents -- ./answer.sh                 # one of them; others stand by
  durable-streams sub create mails 'orders/**' --webhook https://example.com/hooks
  durable-streams sub list
  durable-streams sub show agents -o json

{common.EXIT_CODES}
"""
_WORK = """\
Run COMMAND for each piece of work, with what is new on its standard input (messages: one a line), and in its
environment DURABLE_STREAMS_PATH, DURABLE_STREAMS_SUBSCRIPTION and DURABLE_STREAMS_GENERATION. When it ends with 0, that
is done. When it fails, so does this: the work is given back, and another worker is woken. Without COMMAND, what is new
is printed.
"""


def run(argv: Sequence[str], environ: Mapping[str, str]) -> int:
    """Run ``sub ...`` and return the exit code; ``argv`` is what comes after it."""
    parser = build()
    given, command = list(argv), list[str]()
    if "--" in given:
        at = given.index("--")
        given, command = given[:at], given[at + 1 :]
    try:
        options = parser.parse_args(given)
        common.take_environment(parser, options, environ)
        if command and options.action != "work":
            parser.error("-- COMMAND is for durable-streams sub work")
    except SystemExit as exit_:  # argparse has printed help (0) or its complaint (2)
        return common.EXIT_USAGE if exit_.code else common.EXIT_OK
    options.command = command
    return common.run(_ACTIONS[options.action], options)


def build() -> argparse.ArgumentParser:
    """The parser of the command."""
    parser = argparse.ArgumentParser(
        prog="durable-streams sub",
        description="Subscriptions: streams that wake workers.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)

    def action(name: str, text: str, *, named: bool = True, shown: bool = True) -> argparse.ArgumentParser:
        made = actions.add_parser(name, help=text, description=text, allow_abbrev=False)
        if named:
            made.add_argument(
                "id", metavar="ID", nargs="?" if name == "work" else None, help="name of the subscription"
            )
        common.add_common(made)
        if shown:
            made.add_argument("-o", "--output", choices=("table", "json"), default="table", help="(default table)")
        return made

    create = action("create", "make a subscription, or confirm that it is there as asked")
    create.add_argument("pattern", metavar="PATTERN", nargs="?", help="of paths: * is one part, ** any number of them")
    create.add_argument("--stream", metavar="PATH", action="append", default=[], help="one more stream")
    whom = create.add_mutually_exclusive_group()
    whom.add_argument("--webhook", metavar="URL", help="who is told of work (default: workers claim it)")
    whom.add_argument("--wake-stream", metavar="PATH", help="where workers hear of it (default wakes/ID)")
    create.add_argument(
        "--lease", metavar="TIME", type=arguments.seconds, default=30.0, help="for how long a worker may say nothing"
    )
    create.add_argument("--description", metavar="TEXT", help="for people")
    action("list", "show all subscriptions", named=False)
    action("show", "show one, and how much of its streams is done")
    action("delete", "end one", shown=False)
    for name, text in (("link", "have one take more streams"), ("unlink", "have one take these streams no more")):
        action(name, text, shown=False).add_argument("paths", metavar="PATH", nargs="+", help="of a stream")
    work = action("work", "do what there is to do", shown=False)
    work.description = _WORK
    work.usage = "durable-streams sub work [OPTIONS] ID [-- COMMAND ...]"
    work.add_argument("--wake-stream", metavar="PATH", help="of all subscriptions that tell of work there, not of one")
    work.add_argument("--idle", metavar="TIME", type=arguments.seconds, help="end when there was nothing for so long")
    return parser


async def _create(client: Client, options: argparse.Namespace) -> int:
    made = await client.subscription(options.id).create(
        options.pattern,
        streams=options.stream,
        webhook=options.webhook,
        wake_stream=options.wake_stream,
        lease_s=options.lease,
        description=options.description,
    )
    return _show(made, options)


async def _list(client: Client, options: argparse.Namespace) -> int:
    found = await client.subscriptions()
    if options.output == "json":
        return _print(json.dumps([dataclasses.asdict(each) for each in found], indent=2))
    rows = [("ID", "STATUS", "WORK", "TO", "TOLD")]
    rows += [(each.id, each.status, _work_of(each), each.pattern or "streams by name", _told(each)) for each in found]
    return _print("\n".join(table(rows)))


async def _read(client: Client, options: argparse.Namespace) -> int:
    return _show(await client.subscription(options.id).read(), options)


async def _delete(client: Client, options: argparse.Namespace) -> int:
    await client.subscription(options.id).delete()
    return common.EXIT_OK


async def _link(client: Client, options: argparse.Namespace) -> int:
    await client.subscription(options.id).link(*options.paths)
    return common.EXIT_OK


async def _unlink(client: Client, options: argparse.Namespace) -> int:
    await client.subscription(options.id).unlink(*options.paths)
    return common.EXIT_OK


async def _work(client: Client, options: argparse.Namespace) -> int:
    if (options.id is None) == (options.wake_stream is None):
        raise ValueError("name a subscription, or a wake stream: durable-streams sub work ID")
    wakes, name = options.wake_stream or "", options.id or ""
    working = asyncio.current_task()
    assert working is not None
    # As Ctrl-C does: the command is ended, and its work given back. Else it would go on, and another one beside it.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, working.cancel)
    try:
        return await _work_on(client, options, wakes, name)
    except asyncio.CancelledError:
        return common.EXIT_INTERRUPTED


async def _work_on(client: Client, options: argparse.Namespace, wakes: str, name: str) -> int:
    async with client.worker(wakes, subscription=name, idle_s=options.idle) as worker:
        async for work in worker:
            if not options.command:
                sys.stdout.buffer.write(_lines(work))
                sys.stdout.buffer.flush()
            elif code := await _run(options.command, work):
                return common.failed(f"{options.command[0]} ended with {code}, for {work.path}", common.EXIT_FAILED)
    return common.EXIT_OK


async def _run(command: Sequence[str], work: Work) -> int:
    about = {"PATH": work.path, "SUBSCRIPTION": work.subscription, "GENERATION": str(work.generation)}
    environ = os.environ | {f"DURABLE_STREAMS_{name}": value for name, value in about.items()}
    process = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE, env=environ)
    try:
        await process.communicate(_lines(work))
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()
    return process.returncode or 0


def _lines(work: Work) -> bytes:
    return b"".join(each + b"\n" for each in messages_of(work.page)) if work.page.is_json else work.data


def _show(info: SubscriptionInfo, options: argparse.Namespace) -> int:
    if options.output == "json":
        return _print(json.dumps(dataclasses.asdict(info), indent=2))
    about = f"{info.id}: {info.status}, {_work_of(info)}; {_told(info)}"
    rows = [("STREAM", "DONE UP TO", "BY"), *((each.path, each.offset, _by(each.explicit)) for each in info.streams)]
    return _print("\n".join([about, *(table(rows) if info.streams else ["no streams yet"])]))


def _by(explicit: bool) -> str:
    return "name" if explicit else "pattern"


def _work_of(info: SubscriptionInfo) -> str:
    if info.holder is not None:
        return f"{info.holder} is at work"
    return "there is something to do" if info.pending else "nothing to do"


def _told(info: SubscriptionInfo) -> str:
    return info.webhook or f"workers, by {info.wake_stream}"


def _print(text: str) -> int:
    for each in text.split("\n"):
        sys.stdout.write(f"{printable(each)}\n")
    return common.EXIT_OK


_ACTIONS: Mapping[str, Callable[[Client, argparse.Namespace], Awaitable[int]]] = {
    "create": _create,
    "list": _list,
    "show": _read,
    "delete": _delete,
    "link": _link,
    "unlink": _unlink,
    "work": _work,
}
