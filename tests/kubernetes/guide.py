"""The code blocks of ``docs/operations/kubernetes.md``, by section heading and in page order."""

from tests.support import doc_blocks


def _group_by_heading(blocks: list[doc_blocks.Step]) -> dict[str, list[str]]:
    sections: dict[str, list[str]] = {}
    for block in blocks:
        sections.setdefault(block.heading, []).append(block.code)
    return sections


COMMANDS = _group_by_heading(doc_blocks.read_inputs("docs/operations/kubernetes.md", "commands"))
VALUES = _group_by_heading(doc_blocks.read_inputs("docs/operations/kubernetes.md", "values"))
