"""Runner for the data-driven scripts in ``testdata/*.txt``, which list commands and their expected output.

::

    # A comment. Blank lines between blocks are ignored.
    append s producer=a epoch=0 seqs=(0, 1) type="text/plain; charset=utf-8" close
    optional lines of input
    ----
    expected output

A command line consists of a name, positional words (``s``, ``close``) and arguments: ``key=text``, ``key="JSON
string"`` or ``key=(a, b)``. Input and output are taken verbatim, including lines that look like comments. Output ends
at the first blank line; output that contains blank lines is enclosed in two pairs of ``----``. ``pytest --rewrite``
replaces the expected output with the actual output, so that the change can be reviewed as a diff.

A handler must consume every word and argument of its command. An unused one is an error, so that a typo in a script
cannot go unnoticed.
"""

import difflib
import itertools
import json
import re
from collections.abc import Callable, Sequence
from pathlib import Path

FENCE = "----"
_TOKEN = re.compile(
    r"""\s* (?: (?P<key> [A-Za-z_][\w.-]* ) =
                (?: (?P<quoted> "(?: [^"\\] | \\. )*" ) | \( (?P<group> [^()]* ) \) | (?P<plain> (?:[^\s"(]\S*)? ) )
              | (?P<phrase> "(?: [^"\\] | \\. )*" ) | (?! [\w.-]+ = ["(] ) (?P<word> [^\s"]\S* ) ) (?= \s | $ )""",
    re.VERBOSE,
)


class ScriptError(AssertionError):
    """A script is malformed or its output differs. The message starts with the file name and line number."""


class Command:
    """One command of a script, with its name, words, arguments and input."""

    def __init__(self, line: str, location: str = "script:1", input_text: str = "") -> None:
        self.line = line
        self.location = location
        self.input = input_text
        self.name, _, rest = line.partition(" ")
        self._words: list[str] = []
        self._args: dict[str, str | tuple[str, ...]] = {}
        if re.search(r"[\s=\"()]", self.name):
            raise self.error("line must start with a command name")
        while rest := rest.strip():
            token = _TOKEN.match(rest)
            if token is None:
                raise self.error(f"cannot parse {rest!r}")
            self._add_token(token)
            rest = rest[token.end() :]

    def _add_token(self, token: re.Match[str]) -> None:
        key, quoted, group, plain, phrase, word = token.groups()
        if key is None:
            self._words.append(word if phrase is None else self._unquote(phrase))
        elif key in self._args:
            raise self.error(f"duplicate argument: {key}")
        elif group is not None:
            self._args[key] = tuple(item.strip() for item in group.split(",")) if group.strip() else ()
        else:
            self._args[key] = plain if quoted is None else self._unquote(quoted)

    def _unquote(self, text: str) -> str:
        try:
            return str(json.loads(text, strict=False))
        except ValueError as error:
            raise self.error(f"{text} is not a valid JSON string: {error}") from None

    def error(self, message: str) -> ScriptError:
        """Return an error that cites this command's line. Handlers may use it too."""
        return ScriptError(f"{self.location}: {self.line}\n{message}")

    def word(self, default: str | None = None) -> str:
        """Consume and return the next positional word."""
        if self._words:
            return self._words.pop(0)
        if default is None:
            raise self.error("missing positional word")
        return default

    def words(self) -> tuple[str, ...]:
        """Consume and return all remaining words."""
        remaining = tuple(self._words)
        self._words = []
        return remaining

    def flag(self, name: str) -> bool:
        """Consume the word ``name`` if it is present, and return whether it was. Call this before ``word``."""
        if name not in self._words:
            return False
        self._words.remove(name)
        return True

    def has(self, key: str) -> bool:
        """Return whether an argument is present, without consuming it."""
        return key in self._args

    def text(self, key: str, default: str | None = None) -> str:
        """Consume the argument ``key=text``."""
        value = self._args.pop(key, default)
        if not isinstance(value, str):
            raise self.error(f"missing argument: {key}=TEXT")
        return value

    def number(self, key: str, default: int | None = None) -> int:
        """Consume the argument ``key=123``."""
        text = self.text(key, None if default is None else str(default))
        if not re.fullmatch(r"-?\d+", text):
            raise self.error(f"{key}={text} is not a number")
        return int(text)

    def many(self, key: str, default: Sequence[str] = ()) -> tuple[str, ...]:
        """Consume the argument ``key=(a, b)``. ``key=a`` yields a single item."""
        value = self._args.pop(key, tuple(default))
        return (value,) if isinstance(value, str) else value

    def check_used(self) -> None:
        """Raise if the handler did not consume every word and argument."""
        unused = [*self._words, *(f"{key}=" for key in self._args)]
        if unused:
            raise self.error(f"unused arguments: {', '.join(unused)}")


Handler = Callable[[Command], str]


def run_script(path: Path, handler: Handler, rewrite: bool = False) -> None:
    """Pass each command of the script to the handler, and raise at the first unexpected output."""
    __tracebackhide__ = True
    text = path.read_bytes().decode()
    lines = text.removesuffix("\n").split("\n")
    result = []
    index = 0
    command_count = 0
    while index < len(lines):
        if not lines[index].strip() or lines[index].startswith("#"):
            result.append(lines[index])
            index += 1
            continue
        location = f"{path.name}:{index + 1}"
        fence = lines.index(FENCE, index) if FENCE in lines[index:] else None
        if fence is None:
            raise ScriptError(f"{location}: {lines[index]}\nno {FENCE} follows this command")
        command = Command(lines[index], location, "\n".join(lines[index + 1 : fence]))
        expected, end = _parse_expected(lines, fence, location)
        actual = _run(command, handler)
        if actual != expected and not rewrite:
            raise ScriptError(_format_diff(command, expected, actual))
        result += [*lines[index : fence + 1], *_format_output(actual, command)]
        if any(line.strip() for line in lines[end : end + 1]):
            result.append("")
        index = end
        command_count = command_count + 1
    if not command_count:
        raise ScriptError(f"{path.name}: script has no commands")
    rewritten = "\n".join(result).rstrip("\n") + "\n"
    if rewrite and rewritten != text:
        path.write_bytes(rewritten.encode())


def _run(command: Command, handler: Handler) -> list[str]:
    try:
        output = handler(command)
        command.check_used()
    except ScriptError:
        raise
    except Exception as error:
        error.add_note(f"{command.location}: {command.line}")
        raise
    return output.rstrip("\n").split("\n") if output.strip("\n") else []


def _parse_expected(lines: list[str], fence: int, location: str) -> tuple[list[str], int]:
    """Return the expected output of the block whose first fence is at ``fence``, and the index of the next line."""
    start = fence + 1
    if lines[start : start + 1] != [FENCE]:
        end = next((n for n in range(start, len(lines)) if not lines[n].strip()), len(lines))
        return lines[start:end], end
    for end in range(start + 1, len(lines) - 1):
        if lines[end] == lines[end + 1] == FENCE:
            return lines[start + 1 : end], end + 2
    raise ScriptError(f"{location}: output opened with a double {FENCE} is not closed")


def _format_output(actual: list[str], command: Command) -> list[str]:
    """Return the lines that follow the first fence, with double fences if the output needs them."""
    if all(line.strip() and line != FENCE for line in actual):
        return actual
    if any(pair == (FENCE, FENCE) for pair in itertools.pairwise(actual)) or actual[-1] == FENCE:
        raise command.error(f"output contains {FENCE} lines that would close its own fence")
    return [FENCE, *actual, FENCE, FENCE]


def _format_diff(command: Command, expected: list[str], actual: list[str]) -> str:
    diff = difflib.unified_diff(expected, actual, "expected", "actual", lineterm="", n=5)
    return "\n".join(
        [f"{command.location}: {command.line}", *diff, "(run pytest --rewrite to accept the actual output)"]
    )


def scripts(test_file: str, pattern: str = "*.txt") -> list[Path]:
    """Return the scripts in the ``testdata`` directory next to a test file. Raise if there are none."""
    paths = sorted((Path(test_file).parent / "testdata").glob(pattern))
    if not paths:
        raise ScriptError(f"no {pattern} in the testdata directory next to {test_file}")
    return paths
