"""The pages that ``make release`` publishes have only absolute links."""

from pathlib import Path

import pytest

from tools.release import (
    PUBLISHED_PAGES,
    ROOT,
    extract_release_notes,
    find_relative_links,
    make_links_absolute,
    unwrap_lines,
)

URL = "https://example.com/owner/repository"


def convert(root: Path, text: str) -> str:
    (root / "logo.svg").touch()
    (root / "js").mkdir()
    (root / "js" / "README.md").write_text(text)
    return make_links_absolute(root, "js/README.md", repository_url=URL, tag="v1")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[`a`\nb](README.md#usage)", f"[`a`\nb]({URL}/blob/v1/js/README.md#usage)"),
        ("[a](#usage)", f"[a]({URL}/blob/v1/js/README.md#usage)"),
        ("[a](../js/)", f"[a]({URL}/tree/v1/js)"),
        ("![a](../logo.svg)", f"![a]({URL}/raw/v1/logo.svg)"),
    ],
)
def test_relative_link_points_to_tag(tmp_path: Path, text: str, expected: str) -> None:
    assert convert(tmp_path, text) == expected


def test_keeps_code_and_absolute_links(tmp_path: Path) -> None:
    text = "[a](https://example.com/a) `calls[0](x)`\n```js\ncalls[`name`](x)\n```\n"
    assert convert(tmp_path, text) == text


def test_rejects_link_to_missing_file(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="links to js/missing"):
        convert(tmp_path, "[a](missing)")


def test_finds_inline_reference_and_html_links() -> None:
    text = '[a](a.md)\n\n[b]: b.md\n[c]: https://example.com\n\n<img src="d.svg">'
    assert find_relative_links(text) == ["a.md", "b.md", "d.svg"]


def test_release_notes_contain_only_their_version() -> None:
    changelog = "# Changelog\n\n## 0.1.10 (date)\nnew\n\n## 0.1.1 (date)\n### Fixes\n\n## 0.1.0 (date)\nold\n"
    assert extract_release_notes(changelog, "0.1.1") == "### Fixes\n"


def test_unwraps_only_paragraphs() -> None:
    assert unwrap_lines("a\nb\n\n- c\n  `d`\n- e\n") == "a b\n\n- c `d`\n- e\n"
    blocks = "### a\n\n1. b\n2. c\n   - d\n\n| e |\n|---|\n\nf\n```sh\ng\nh\n```\ni\n"
    assert unwrap_lines(blocks) == blocks


@pytest.mark.parametrize("page", PUBLISHED_PAGES)
def test_converts_every_link_of_published_page(page: str) -> None:
    text = make_links_absolute(ROOT, page, repository_url=URL, tag="v1")
    assert find_relative_links(text) == []
