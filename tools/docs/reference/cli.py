"""The command-line reference.

It reads the parsers instead of calling ``format_help``, whose output depends on the Python version and the terminal.
The arguments, notes and exit codes that several commands share are stated once.
"""

import argparse
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from durable_streams_client.cli.common import EXIT_CODES, add_connection_options
from durable_streams_client.cli.main import build_parser
from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from tools.docs.reference.catalog import Catalog
from tools.docs.reference.markdown import code, from_plain, join, link_to, paragraphs, series, table, wrap
from tools.docs.reference.source import GenerationError

_EXIT_CODES = re.compile(r"^exit codes: (.*(?:\n .*)*)", re.MULTILINE)
_TITLE = re.compile(r"(\w+):\n")
_DEFAULT_EXIT_CODES = EXIT_CODES.removeprefix("exit codes: ")
_CONNECTION_OPTIONS = "the [connection options](#connection-options)"
_SETTINGS = {
    "serve": (Config.settings(), "settings.md#node-settings"),
    "gateway": (GatewayConfig.settings(), "settings.md#gateway-settings"),
}
"""The settings of each command, and the section that describes their flags."""
_MIN_COMMON_USES = 15
"""The number of commands that must share an argument for the start of the page to describe it."""
_MIN_GROUP_USES = 4
"""The same for the commands of a group, whose section then describes the argument."""
_MIN_SHARED_WORDS = 10
"""The length from which an option's description becomes a link, if an earlier command has the same option."""
_MIN_SHARED_ARGUMENTS = 10
"""The length from which a command's arguments become a link, if an earlier command has the same ones."""


class _Argument(NamedTuple):
    """An argument of a command. ``flag`` is an option's long form, and is empty for a positional argument."""

    flag: str
    syntax: str
    description: str


def blocks() -> dict[str, str]:
    """Return the generated blocks of ``cli.md``."""
    root = build_parser()
    connection = CommandParser()
    add_connection_options(connection)
    page = _Page()
    return {
        "index": _index(root),
        "connection": page.describe_shared(_list_arguments(connection), _CONNECTION_OPTIONS),
        "common": page.describe_shared(_find_shared(root, _MIN_COMMON_USES), "#common-arguments"),
        "commands": join(page.describe_commands(root, group_exit_codes="")),
    }


class _Page:
    """The renderer of the page. Call its methods in the order of the page's sections."""

    def __init__(self) -> None:
        self._arguments = Catalog[_Argument]()
        self._argument_lists = Catalog[tuple[_Argument, ...]]()
        self._notes = Catalog[str]()

    def describe_shared(self, arguments: Iterable[_Argument], home: str) -> str:
        """Return a table of the arguments that are new to the page. Later commands refer to ``home`` for them."""
        new, _ = self._arguments.partition(arguments)
        self._arguments.add(new, home)
        return _table(new)

    def describe_commands(self, group: CommandParser, group_exit_codes: str) -> Iterator[str]:
        """Yield the documentation of every command below ``group``, whose exit codes a command inherits."""
        for command in _load_commands(group):
            declared = _EXIT_CODES.search(command.epilog or "")
            exit_codes = declared[1] if declared else group_exit_codes
            if not exit_codes and not command.commands:
                raise GenerationError(f"add a line 'exit codes: ...' to the help of {command.prog}")
            yield f"### {_heading(command)}"
            yield paragraphs(command.description or "")
            if command.commands:
                yield from self._describe_group(command)
            else:
                yield f"```text\n{_usage(command)}\n```"
                yield from self._describe_arguments(command)
            yield from self._describe_notes(command, group)
            if exit_codes not in ("", group_exit_codes or _DEFAULT_EXIT_CODES):
                yield paragraphs(f"Exit codes: {exit_codes}.")
            yield from self.describe_commands(command, exit_codes)

    def _describe_group(self, group: CommandParser) -> Iterator[str]:
        yield _index(group)
        if shared := self.describe_shared(_find_shared(group, _MIN_GROUP_USES), _anchor(group)):
            yield "Several of these commands share the following arguments."
            yield shared

    def _describe_arguments(self, command: CommandParser) -> Iterator[str]:
        arguments = _list_arguments(command)
        if len(arguments) >= _MIN_SHARED_ARGUMENTS and (twin := self._argument_lists.find(arguments)):
            yield f"It accepts the same options as {twin}."
            return
        self._argument_lists.add([arguments], link_to(_heading(command)))
        own, shared = self._arguments.partition(arguments)
        if _name(command) in _SETTINGS:
            settings, link = _SETTINGS[_name(command)]
            flags = [f"--{key}" for key, setting in settings.items() if setting.has_flag]
            yield _table(argument for argument in own if argument.flag not in flags)
            yield wrap(f"Its other flags are [settings]({link}): {series([code(flag) for flag in flags])}.")
            return
        long_options = [each for each in own if each.flag and len(each.description.split()) >= _MIN_SHARED_WORDS]
        self._arguments.add(long_options, _anchor(command))
        yield _table(own)
        connects = shared.pop(_CONNECTION_OPTIONS, None)
        # The usage line names the positional arguments.
        options = [f"[{code(each.flag)}]({anchor})" for anchor in shared for each in shared[anchor] if each.flag]
        if connects:
            options.append(_CONNECTION_OPTIONS)
        if options:
            yield wrap(f"It {'also ' if own else ''}accepts {series(options)}.")

    def _describe_notes(self, command: CommandParser, group: CommandParser) -> Iterator[str]:
        text = _EXIT_CODES.sub("", command.epilog or "").strip("\n")
        if not text or command.epilog == group.epilog:
            return
        own, shared = self._notes.partition(re.split(r"\n\n+", text))
        self._notes.add(own, link_to(_heading(command)))
        if own:
            yield f"```text\n{join(own)}\n```"
        for link, notes in shared.items():
            titles = dict.fromkeys(title[1] if (title := _TITLE.match(note)) else "notes" for note in notes)
            yield f"The {series(titles)} of {link} also apply."


def _name(command: CommandParser) -> str:
    return command.prog.partition(" ")[2]


def _anchor(command: CommandParser) -> str:
    return "#" + _name(command).replace(" ", "-")


def _heading(command: CommandParser) -> str:
    return code(_name(command))


def _load_commands(group: CommandParser) -> list[CommandParser]:
    """Return the group's direct subcommands, without their aliases."""
    commands = list(dict.fromkeys(group.commands.values()))
    for command in commands:
        command.load()
    return commands


def _index(group: CommandParser) -> str:
    """Return a table of the group's commands and their summaries."""
    assert group._choices is not None
    rows = []
    for choice in group._choices._choices_actions:
        command = group.commands[choice.dest]
        names = [name for name, each in group.commands.items() if each is command]
        aliases = "".join(f" (alias: {code(name)})" for name in names[1:])
        rows.append([link_to(_heading(command)) + aliases, from_plain(choice.help or "")])
    return table(["Command", "Summary"], rows)


def _find_shared(group: CommandParser, min_uses: int) -> list[_Argument]:
    """Return the arguments that at least ``min_uses`` commands below ``group`` have."""
    return [argument for argument, uses in Counter(_iter_arguments(group)).items() if uses >= min_uses]


def _iter_arguments(group: CommandParser) -> Iterator[_Argument]:
    for command in _load_commands(group):
        yield from _iter_arguments(command) if command.commands else _list_arguments(command)


def _actions(command: CommandParser) -> list[argparse.Action]:
    return [action for action in command._actions if action.help != argparse.SUPPRESS and action.dest != "help"]


def _usage(command: CommandParser) -> str:
    if command.usage:
        return command.usage % {"prog": command.prog}
    actions = _actions(command)
    options = [action for action in actions if action.option_strings]
    words = [command.prog, *(_value(action) for action in actions if not action.option_strings)]
    words += [f"{action.option_strings[-1]} {_value(action)}".strip() for action in options if action.required]
    return " ".join([*words, *(["[OPTIONS]"] if any(not action.required for action in options) else [])])


def _list_arguments(command: CommandParser) -> tuple[_Argument, ...]:
    return tuple(
        _Argument(
            flag=action.option_strings[-1] if action.option_strings else "",
            syntax=f"{', '.join(action.option_strings)} {_value(action)}".strip(),
            description=from_plain((action.help or "") % vars(action)),
        )
        for action in _actions(command)
    )


def _table(arguments: Iterable[_Argument]) -> str:
    return table(["Argument", "Description"], ([code(each.syntax), each.description] for each in arguments))


def _value(action: argparse.Action) -> str:
    """Return the placeholder for an argument's values, such as ``[FILE ...]``. It is empty for a switch."""
    choices = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else ""
    name = str(action.metavar or choices or action.dest.upper())
    forms: dict[object, str] = {0: "", "?": f"[{name}]", "*": f"[{name} ...]", "+": f"{name} ..."}
    return forms.get(action.nargs, name)
