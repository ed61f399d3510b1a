"""The argument parser for one command or group of subcommands."""

import argparse
from collections.abc import Callable, Mapping, Sequence
from typing import Any

Handler = Callable[["CommandParser", list[str], Mapping[str, str]], int]
"""Runs a command. Takes its parser, the arguments after its name and the environment; returns the exit code.

Each handler parses its own arguments, because argparse cannot intermix options and positionals through subparsers.
"""


class CommandParser(argparse.ArgumentParser):
    """A command, or a group of subcommands.

    A command is added with only its name and summary. Its ``configure`` function runs when the command is selected, so
    that a command can import heavy or optional packages without slowing down or breaking the others.

    Attributes:
        commands: The subcommands, by name and by alias.
    """

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False)
        self.commands: dict[str, CommandParser] = {}
        self._choices: argparse._SubParsersAction[CommandParser] | None = None
        self._deferred: list[Callable[[CommandParser], None]] = []

    def add_command(
        self,
        name: str,
        summary: str,
        configure: Callable[[CommandParser], None] | None = None,
        *,
        aliases: Sequence[str] = (),
    ) -> CommandParser:
        """Add a subcommand and return its parser. ``configure`` is deferred until the subcommand is loaded."""
        if self._choices is None:
            metavar = "ACTION" if " " in self.prog else "COMMAND"
            self._choices = self.add_subparsers(title="commands", metavar=metavar, required=True, prog=self.prog)
        command = self._choices.add_parser(name, aliases=aliases, help=summary)
        self.commands |= dict.fromkeys([name, *aliases], command)
        if configure is not None:
            command.defer(configure)
        return command

    def defer(self, configure: Callable[[CommandParser], None]) -> None:
        """Call ``configure`` with this parser when it is loaded."""
        self._deferred.append(configure)

    def load(self) -> None:
        """Run the deferred functions. Raises ModuleNotFoundError if one needs a package that is not installed."""
        while self._deferred:
            self._deferred.pop(0)(self)

    def define(self, handler: Handler | None, description: str, epilog: str | None = None) -> None:
        """Set the command's handler (None for a group) and help text."""
        self.description = description
        self.epilog = epilog
        self.set_defaults(handler=handler)

    def resolve(self, argv: Sequence[str]) -> tuple[CommandParser, list[str]]:
        """Load the command that ``argv`` names. Return its parser and the remaining arguments."""
        self.load()
        if argv and argv[0] in self.commands:
            return self.commands[argv[0]].resolve(argv[1:])
        return self, list(argv)

    def run(self, argv: Sequence[str], environ: Mapping[str, str]) -> int:
        """Run the command that ``argv`` names and return its exit code.

        Raises:
            SystemExit: argparse printed the help (code 0) or a usage error (code 2).
        """
        command, rest = self.resolve(argv)
        handler: Handler | None = command.get_default("handler")
        if handler is None:
            command.parse_args(rest)  # Exits after printing the group's help or a usage error.
            command.error("the action must come first")
        return handler(command, rest, environ)
