"""Build the release artifacts into dist/ and build/. ``make release`` runs this module.

Registries show a README without the rest of the repository, so its relative links would break. The artifacts are
therefore built from a temporary copy of the tracked files, in which those links point to the release's tag on GitHub.
"""

import argparse
import posixpath
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[1]
DIST = ROOT / "dist"
BUILD = ROOT / "build"
RELEASE_NOTES = BUILD / "release-notes.md"
PUBLISHED_PAGES = ("README.md", "CHANGELOG.md", "client/js/README.md", "helm/durable-streams/README.md")

CODE = r"(?P<fence>`+)(?s:.*?)(?P=fence)"
RELATIVE_TARGET = r"(?![a-z]+:)(?P<target>[^\s)\"']+)"
CODE_OR_INLINE_LINK = re.compile(rf"{CODE}|(?P<opening>(?P<image>!\[[^\]]*)?\]\(){RELATIVE_TARGET}")
# This also matches reference definitions and HTML attributes. They are not converted, so they fail the release.
CODE_OR_ANY_LINK = re.compile(
    rf"{CODE}|(?:\]\(\s*|^ *\[[^\]]+\]:\s*|\b(?:href|src)=[\"']){RELATIVE_TARGET}", re.MULTILINE
)
# A line continues its paragraph unless it starts a heading, a list item, a table row, a quotation or a code block.
CODE_BLOCK_OR_WRAP = re.compile(r"(?P<code>```(?s:.*?)```\n?)|(?<=\S)\n *(?!\s|$|[#|>]|[-*] |\d+\. |```)")


def make_links_absolute(root: Path, page: str, *, repository_url: str, tag: str) -> str:
    """Return the text of a Markdown page with absolute inline links. Exit if a linked file does not exist."""

    def convert(match: re.Match[str]) -> str:
        if match["fence"]:
            return match[0]
        relative_path, separator, anchor = match["target"].partition("#")
        directory, name = posixpath.split(page)
        path = posixpath.normpath(posixpath.join(directory, relative_path or name))
        if not (root / path).exists():
            sys.exit(f"{page} links to {path}, which is not in the repository")
        if match["image"]:
            view = "raw"
        elif (root / path).is_dir():
            view = "tree"
        else:
            view = "blob"
        return f"{match['opening']}{repository_url.rstrip('/')}/{view}/{tag}/{path}{separator}{anchor}"

    return CODE_OR_INLINE_LINK.sub(convert, (root / page).read_text())


def find_relative_links(text: str) -> list[str]:
    """Return the targets of the relative links in Markdown text."""
    return [match["target"] for match in CODE_OR_ANY_LINK.finditer(text) if match["target"]]


def extract_release_notes(changelog: str, version: str) -> str:
    """Return the changelog's section for a version, without its heading. Exit if there is none."""
    for section in changelog.split("\n## "):
        heading, _, notes = section.partition("\n")
        if heading.startswith(f"{version} "):
            return notes
    sys.exit(f"CHANGELOG.md has no section for version {version}")


def unwrap_lines(text: str) -> str:
    """Join the lines of each Markdown paragraph, because GitHub shows every newline of release notes as a break."""
    return CODE_BLOCK_OR_WRAP.sub(lambda match: match["code"] or " ", text)


def _run(*command: str | Path, cwd: Path) -> str:
    return subprocess.check_output(command, cwd=cwd, text=True)  # noqa: S603


def _copy_tracked_files(destination: Path) -> None:
    for name in _run("git", "ls-files", "-z", cwd=ROOT).rstrip("\0").split("\0"):
        target = destination / name
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, target, follow_symlinks=False)


def _build_artifacts(source: Path, version: str) -> None:
    (BUILD / "npm").mkdir(parents=True, exist_ok=True)
    _run(sys.executable, "-m", "uv", "build", "--quiet", "--out-dir", DIST, cwd=source)
    _run("npm", "pack", "--loglevel", "warn", "--pack-destination", BUILD / "npm", "./client/js", cwd=source)
    _run("helm", "package", "helm/durable-streams", "--destination", BUILD, cwd=source)
    notes = extract_release_notes((source / "CHANGELOG.md").read_text(), version)
    RELEASE_NOTES.write_text(unwrap_lines(notes))


def _read_member(archive: Path, name: str) -> str:
    if archive.suffix == ".whl":
        with zipfile.ZipFile(archive) as wheel:
            return wheel.read(name).decode()
    with tarfile.open(archive) as tarball:
        member = tarball.extractfile(name)
        if member is None:
            sys.exit(f"{name} in {archive} is not a file")
        return member.read().decode()


def _check_artifacts(version: str) -> None:
    """Exit if the page that a registry shows for an artifact has a relative link."""
    distribution = f"durable_streams_cluster-{version}"
    members = {
        DIST / f"{distribution}-py3-none-any.whl": f"{distribution}.dist-info/METADATA",
        DIST / f"{distribution}.tar.gz": f"{distribution}/PKG-INFO",
        BUILD / "npm" / f"durable-streams-cluster-{version}.tgz": "package/README.md",
        BUILD / f"durable-streams-{version}.tgz": "durable-streams/README.md",
    }
    pages = {archive: _read_member(archive, name) for archive, name in members.items()}
    pages[RELEASE_NOTES] = RELEASE_NOTES.read_text()
    for artifact, text in pages.items():
        if links := find_relative_links(text):
            sys.exit(f"{artifact.name} has relative links: {', '.join(links)}; write them as [text](path)")
        sys.stdout.write(f"built and checked {artifact.relative_to(ROOT)}\n")


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("repository_url")
    parser.add_argument("tag")
    arguments = parser.parse_args()
    version = arguments.tag.removeprefix("v")
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory)
        _copy_tracked_files(source)
        for page in PUBLISHED_PAGES:
            text = make_links_absolute(source, page, repository_url=arguments.repository_url, tag=arguments.tag)
            (source / page).write_text(text)
        _build_artifacts(source, version)
    _check_artifacts(version)


if __name__ == "__main__":
    main()
