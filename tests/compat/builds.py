"""Second builds: copies of the server that have one more field in the command ``Append``.

The field marks an append whose ``Stream-Seq`` is ``FORCED_SEQ``. The second build accepts such an append, and this
build rejects it because the value does not increase. A node that ignored the field would therefore diverge.
"""

import ast
import shutil
from pathlib import Path

from durable_streams_cluster.raft import FEATURE_LEVEL
from tests.support.server_process import ROOT

FORCED_SEQ = "!"
NEXT_LEVEL = FEATURE_LEVEL + 1


class Build:
    """A copy of the server package. Put ``folder`` first on ``PYTHONPATH`` to run it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._package = folder / "durable_streams_cluster"
        shutil.copytree(ROOT / "cluster" / self._package.name, self._package)

    def replace(self, module: str, old: str, new: str) -> None:
        file = self._package / module
        source = file.read_text()
        assert source.count(old) == 1, f"{module} must contain {old!r} once"
        file.write_text(source.replace(old, new))

    def add_field(self, module: str, class_name: str, definition: str) -> None:
        """Add a field after the last one of a class."""
        file = self._package / module
        source = file.read_text()
        (cls,) = (node for node in ast.parse(source).body if isinstance(node, ast.ClassDef) and node.name == class_name)
        last_field = [node for node in cls.body if isinstance(node, ast.AnnAssign)][-1]
        lines = source.splitlines(keepends=True)
        lines.insert(last_field.end_lineno or 0, f"    {definition}\n")
        file.write_text("".join(lines))


def build_without_new_level(folder: Path) -> Build:
    """Return a build whose author has added the field, and has forgotten everything else."""
    build = Build(folder)
    build.add_field("streams/commands.py", "Append", "is_forced: bool = False")
    argument = "h.expected_tail(headers),\n"
    is_forced = f"is_forced=h.stream_seq(headers, limits) == b{FORCED_SEQ!r},\n"
    build.replace("http_api/requests.py", argument, argument + is_forced)
    condition = "command.stream_seq <= meta.stream_seq"
    build.replace("streams/append.py", condition, f"{condition} and not command.is_forced")
    return build


def build_with_new_level(folder: Path) -> Build:
    """Return a build that follows docs/contributing/recipes.md#change-a-format.

    It also adds a field to the stored state.
    """
    build = build_without_new_level(folder)
    build.add_field("streams/metadata.py", "StreamMeta", "was_forced: bool = False")
    update = "stream_seq=command.stream_seq)"
    build.replace("streams/append.py", update, "stream_seq=command.stream_seq, was_forced=command.is_forced)")
    table = "ADDED_AT_LEVEL: Final[Mapping[str, int]] = {"
    additions = f'"Append.is_forced": {NEXT_LEVEL}, "StreamMeta.was_forced": {NEXT_LEVEL},'
    build.replace("common/formats.py", table, table + additions)
    build.replace("raft/core.py", f"\nFEATURE_LEVEL = {FEATURE_LEVEL}\n", f"\nFEATURE_LEVEL = {NEXT_LEVEL}\n")
    return build
