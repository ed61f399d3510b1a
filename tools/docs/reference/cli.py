"""The command-line reference.

It reads the parsers instead of calling ``format_help``, whose output depends on the Python version and the terminal.
"""

import argparse
import re
from collections.abc import Iterator

from durable_streams_client.cli.common import add_connection_options
from durable_streams_client.cli.main import build_parser
from durable_streams_client.cli.parser import CommandParser
from tools.docs.reference.markdown import code, from_plain, join, paragraphs, table
from tools.docs.reference.source import GenerationError

_EXIT_CODES = re.compile(r"^exit codes: (.*(?:\n .*)*)", re.MULTILINE)
_HEADER = ("Argument", "Description")


def blocks() -> dict[str, str]:
    """Return the generated blocks of ``cli.md``."""
    root = build_parser()
    connection = CommandParser()
    add_connection_options(connection)
    shared = _argument_rows(connection)
    return {
        "index": _index(root),
        "connection": table(_HEADER, shared),
        "commands": join(_sections(root, shared, exit_codes="")),
    }


def _name(command: CommandParser) -> str:
    return command.prog.partition(" ")[2]


def _index(group: CommandParser) -> str:
    """Return a table of the group's commands and their summaries."""
    assert group._choices is not None
    names = {_name(group.commands[choice.dest]): choice.help or "" for choice in group._choices._choices_actions}
    rows = ([f"[{code(name)}](#{name.replace(' ', '-')})", from_plain(summary)] for name, summary in names.items())
    return table(["Command", "Summary"], rows)


def _sections(group: CommandParser, shared: list[tuple[str, str]], exit_codes: str) -> Iterator[str]:
    """Yield the documentation of every command below ``group``. A command inherits the group's ``exit_codes``."""
    for command in group.commands.values():
        command.load()
        epilog = command.epilog or ""
        codes = own[1] if (own := _EXIT_CODES.search(epilog)) else exit_codes
        yield f"### {code(_name(command))}"
        yield paragraphs(command.description or "")
        if command.commands:
            yield _index(command)
        else:
            yield f"```text\n{_usage(command)}\n```"
            rows = _argument_rows(command)
            connects = any(row in shared for row in rows)
            yield table(_HEADER, (row for row in rows if row not in shared))
            yield "The command also accepts the [connection options](#connection-options)." if connects else ""
        if epilog != group.epilog and (notes := _EXIT_CODES.sub("", epilog).strip("\n")):
            yield f"```text\n{notes}\n```"
        if command.commands:
            yield from _sections(command, shared, codes)
        elif codes:
            yield paragraphs(f"Exit codes: {codes}.")
        else:
            raise GenerationError(f"add a line 'exit codes: ...' to the help of {command.prog}")


def _arguments(command: CommandParser) -> list[argparse.Action]:
    return [action for action in command._actions if action.help != argparse.SUPPRESS and action.dest != "help"]


def _usage(command: CommandParser) -> str:
    arguments = _arguments(command)
    options = [action for action in arguments if action.option_strings]
    words = [command.prog, *(_value(action) for action in arguments if not action.option_strings)]
    words += [f"{action.option_strings[-1]} {_value(action)}".strip() for action in options if action.required]
    return " ".join([*words, *(["[OPTIONS]"] if any(not action.required for action in options) else [])])


def _argument_rows(command: CommandParser) -> list[tuple[str, str]]:
    return [
        (
            code(f"{', '.join(action.option_strings)} {_value(action)}".strip()),
            from_plain((action.help or "") % vars(action)),
        )
        for action in _arguments(command)
    ]


def _value(action: argparse.Action) -> str:
    """Return the placeholder for an argument's values, such as ``[FILE ...]``. It is empty for a switch."""
    choices = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else ""
    name = str(action.metavar or choices or action.dest.upper())
    forms: dict[object, str] = {0: "", "?": f"[{name}]", "*": f"[{name} ...]", "+": f"{name} ..."}
    return forms.get(action.nargs, name)
