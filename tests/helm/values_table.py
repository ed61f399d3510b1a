"""Generator of the README's values table. Each key in values.yaml with a ``# --`` comment becomes a row."""

import json
from collections.abc import Iterator

import yaml

from tests.helm.rendering import CHART

BEGIN = "<!-- values: generated from values.yaml -->\n"
END = "<!-- end of values -->\n"


def table() -> str:
    """Return the Markdown table, in file order. Raises AssertionError if a value has no description."""
    text = (CHART / "values.yaml").read_text()
    document = yaml.compose(text)
    assert isinstance(document, yaml.MappingNode)
    rows = [
        f"| `{key}` | {default} | {description} |"
        for key, default, description in _rows(document, text.splitlines(), "")
    ]
    return "\n".join(["| Value | Default | Description |", "|---|---|---|", *rows, ""])


def _rows(node: yaml.MappingNode, lines: list[str], prefix: str) -> Iterator[tuple[str, str, str]]:
    for key, value in node.value:
        name = f"{prefix}{key.value}"
        description = _comment(lines, key.start_mark.line)
        if description:
            plain = yaml.safe_load(yaml.serialize(value))
            default = json.dumps(plain) if plain not in ("", [], {}) else ""
            yield name, f"`{default}`" if default else "", description.replace("|", "\\|")
        elif isinstance(value, yaml.MappingNode):
            yield from _rows(value, lines, f"{name}.")
        else:
            raise AssertionError(f"values.yaml has no description for {name}")


def _comment(lines: list[str], line: int) -> str:
    comment_lines: list[str] = []
    while line and lines[line - 1].lstrip().startswith("#"):
        line -= 1
        comment_lines.insert(0, lines[line].strip().removeprefix("#").strip())
    text = " ".join(comment_lines)
    return text.removeprefix("-- ") if text.startswith("-- ") else ""
