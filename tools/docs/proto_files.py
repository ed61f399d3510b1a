"""A MkDocs hook that publishes the .proto files with the site, so that one link to them works there and on GitHub."""

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[2]


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the .proto files under ``proto/`` of the site."""
    for path in sorted((ROOT / "proto").rglob("*.proto")):
        files.append(File.generated(config, path.relative_to(ROOT).as_posix(), abs_src_path=str(path)))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Point the links to the repository's ``proto/``, which is one level above ``docs/``, to the site's."""
    return markdown.replace("](../../proto/", "](../proto/")
