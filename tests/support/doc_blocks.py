"""The code blocks of the documentation and their markers. ``tests/README.md`` describes the markers."""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE_PATTERNS = ("README.md", "docs/**/*.md", "client/README.md", "*/js/README.md", "cluster/*.md", "helm/*/README.md")

_MARKER = r"^ *<!-- (?P<marker>test|test-input|fragment): (?P<argument>[^\n]*) -->\n"
_BLOCK = r"^(?P<indent>[ >]*)(?P<fence>`{3,}|~{3,})(?P<language>\w*)[^\n]*\n(?P<code>.*?)^(?P=indent)(?P=fence) *$"
_TOKEN = re.compile(rf"^#+ (?P<heading>[^\n]+)|{_MARKER}|{_BLOCK}", re.DOTALL | re.MULTILINE)
_WRAPPER_LENGTHS = {"on": 2, "replace": 3}
"""The number of words of each command in ``doc_runner.sh`` that passes its standard input to another command."""


@dataclass
class Step:
    """A code block, a marker, or a block with the marker on the line before it."""

    line: int
    heading: str
    marker: str = ""
    """``test``, ``test-input``, ``fragment``, or empty."""
    argument: str = ""
    language: str | None = None
    """None if the step has no block."""
    code: str = ""
    """The block's contents, without ``indent``."""
    indent: str = ""
    span: tuple[int, int] = (0, 0)
    """The position of the block's contents in the page."""
    output: Step | None = None
    """The ``text`` block that directly follows a block marked ``run``."""

    @property
    def command(self) -> list[str]:
        """The words of the command in a ``test`` marker, without wrappers such as ``on HOST``."""
        words = shlex.split(self.argument) if self.marker == "test" else []
        while words and words[0] in _WRAPPER_LENGTHS:
            words = words[_WRAPPER_LENGTHS[words[0]] :]
        return words

    @property
    def is_run(self) -> bool:
        """Whether the marker's command is ``run``."""
        return self.command[:1] == ["run"]

    @property
    def saved_file(self) -> str | None:
        """The file that the marker writes or appends the block to."""
        match self.command:
            case ["cat", ">" | ">>", file]:
                return file
        return None

    @property
    def is_for_runner(self) -> bool:
        """Whether ``tests/e2e/doc_runner.py`` executes this step."""
        return self.marker == "test" or (self.language == "console" and not self.marker)


def parse(markdown: str) -> list[Step]:
    """Return the steps of a page in order."""
    steps: list[Step] = []
    heading = ""
    previous_end = 0
    for token in _TOKEN.finditer(markdown):
        if token["heading"]:
            heading = token["heading"]
            continue
        gap = markdown[previous_end : token.start()]
        previous_end = token.end()
        step = Step(markdown.count("\n", 0, token.start()) + 1, heading)
        if token["marker"]:
            step.marker = token["marker"]
            step.argument = token["argument"]
            steps.append(step)
            continue
        previous = steps[-1] if steps else None
        if previous and not gap and _is_marker_of(previous, token["language"]):
            step = previous
        elif previous and gap.isspace() and previous.is_run and token["language"] == "text" and not previous.output:
            previous.output = step
        else:
            steps.append(step)
        step.language = token["language"]
        step.indent = token["indent"]
        step.code = re.sub(rf"(?m)^{step.indent}", "", token["code"])
        step.span = token.span("code")
    return steps


def _is_marker_of(step: Step, language: str) -> bool:
    """Return whether a marker applies to the next line's block. A ``console`` block is no command's input."""
    return step.language is None and (language != "console" or step.marker != "test" or step.is_run)


def list_pages() -> list[str]:
    """Return the paths of all documentation pages, relative to the repository's root."""
    return sorted(str(path.relative_to(ROOT)) for pattern in PAGE_PATTERNS for path in ROOT.glob(pattern))


def read_steps(page: str) -> list[Step]:
    """Return the steps of the page at a path relative to the repository's root."""
    return parse((ROOT / page).read_text())


def read_inputs(page: str, name: str) -> list[Step]:
    """Return the blocks marked ``test-input: NAME``. The caller must run every one of them.

    Pass string literals, because ``tests/lint`` looks for this call to accept the marker.
    """
    return [step for step in read_steps(page) if (step.marker, step.argument) == ("test-input", name)]


def read_file(page: str, file: str) -> str:
    """Return the code that a page saves as ``file``."""
    (code,) = [step.code for step in read_steps(page) if step.saved_file == file]
    return code
