"""Node.js and the pinned npm packages, for tests and benchmarks that run the official JavaScript programs.

The default project is ``client/js``. The project in this directory has the reference server and the official suite.
With ``PEER_VERSIONS=lowest`` or ``newest``, every project gets those ends of the peer ranges of ``client/js``.
"""

import contextlib
import fcntl
import functools
import hashlib
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.support.npm.peers import VersionSelector, replace_pins, select_lowest

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
CACHE = ROOT / ".cache" / "npm"
JS_PACKAGE = ROOT / "client" / "js"
POLLING_HELPER = HERE.parent / "eventually.mjs"
MIN_NODE_VERSION = 26
TIMEOUT_S = 540
"""The time limit of a script, which only guards against hangs. pytest aborts an integration test after 600 s."""
PINNED_FIELDS = ("dependencies", "devDependencies")
INSTALLED_FIELDS = (*PINNED_FIELDS, "overrides", "type")
PASSED_CASE = re.compile(r"^PASSED .*\n", re.MULTILINE)
INTERNAL_FRAME = re.compile(r"\n +at (?:.* \()?(?:async )?node:\S+")
WORKSPACE_PATH = re.compile(
    rf"(?:{re.escape(CACHE.as_uri())}|{re.escape(str(CACHE))})/\w+/(?:run-\w+/)?(?P<path>[\w@./-]+)"
)


class NoNodeError(RuntimeError):
    """Node.js is missing or too old."""


@functools.cache
def commands() -> tuple[list[str], list[str]]:
    """Return the node and npm commands from PATH."""
    node = shutil.which("node")
    npm = shutil.which("npm")
    if node and npm and _major_version(node) >= MIN_NODE_VERSION:
        return [node], [npm]
    raise NoNodeError(f"needs Node.js {MIN_NODE_VERSION} or later on PATH")


def _major_version(node: str) -> int:
    try:
        version = subprocess.run([node, "--version"], capture_output=True, text=True, timeout=20, check=True).stdout
        return int(version.strip().removeprefix("v").split(".")[0])
    except OSError, ValueError, subprocess.SubprocessError:
        return 0


def environment() -> dict[str, str]:
    """Return the environment for Node.js, with the selected binary first on PATH for scripts that run it by name."""
    node = commands()[0][0]
    env = {name: value for name, value in os.environ.items() if not name.startswith(("DURABLE_STREAMS_", "VITEST"))}
    path = f"{Path(node).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    return env | {"PATH": path, "NO_COLOR": "1", "NEXT_TELEMETRY_DISABLED": "1"}


def read_manifest(project: Path) -> dict[str, Any]:
    """Return the contents of a project's package.json."""
    manifest: dict[str, Any] = json.loads((project / "package.json").read_text())
    return manifest


@functools.cache
def select_newest(package: str, lower_bound: str) -> str:
    """Ask the registry for the newest version that ``^lower_bound`` allows."""
    command = [*commands()[1], "view", "--json", f"{package}@^{lower_bound}", "version"]
    found = json.loads(subprocess.check_output(command, env=environment(), timeout=120))
    # npm prints a single match as a string, and does not sort several matches.
    versions: list[str] = [found] if isinstance(found, str) else found
    return max(versions, key=lambda version: [int(number) for number in version.split(".")])


def packages(project: Path = JS_PACKAGE) -> Path:
    """Install the packages in a project's lock file, cached by its hash. Return the parent of node_modules."""
    # Other fields, such as `exports`, would apply to the scripts that run below the installation.
    fields = {key: value for key, value in read_manifest(project).items() if key in INSTALLED_FIELDS}
    command = "ci"
    if peer_versions := os.environ.get("PEER_VERSIONS"):
        selectors: dict[str, VersionSelector] = {"lowest": select_lowest, "newest": select_newest}
        command = "install"  # The other packages keep their locked versions.
        peers = read_manifest(JS_PACKAGE)["peerDependencies"]
        for key in fields.keys() & PINNED_FIELDS:
            fields[key] = replace_pins(fields[key], peers, selectors[peer_versions])
            print(f"{key} of {project.name}: {fields[key]}")  # pytest shows this if the test fails.
    manifest = json.dumps(fields).encode()
    versions = (project / "package-lock.json").read_bytes()
    directory = CACHE / hashlib.sha256(manifest + versions).hexdigest()[:16]
    if (directory / "node_modules").is_dir():
        return directory
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (directory / "node_modules").is_dir():
            return directory
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            staging = Path(scratch, "fresh")
            staging.mkdir()
            (staging / "package.json").write_bytes(manifest)
            (staging / "package-lock.json").write_bytes(versions)
            options = ["--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
            subprocess.run([*commands()[1], command, *options], cwd=staging, env=environment(), timeout=300, check=True)
            shutil.rmtree(directory, ignore_errors=True)
            staging.rename(directory)
    return directory


def build(directory: Path) -> None:
    """Install the packages of the project in ``directory`` and run its ``build`` script."""
    options = ["--no-package-lock", "--no-audit", "--no-fund", "--loglevel=error"]
    for arguments in (["install", *options], ["run", "build"]):
        subprocess.run([*commands()[1], *arguments], cwd=directory, env=environment(), timeout=300, check=True)


def run_tsc(*arguments: str | Path) -> None:
    """Run the TypeScript compiler, which prints its errors. Raise CalledProcessError if there are any."""
    compiler = packages() / "node_modules" / "typescript" / "bin" / "tsc"
    subprocess.run([*commands()[0], compiler, *arguments], env=environment(), timeout=120, check=True)


def copy_package(destination: Path) -> None:
    """Copy ``client/js`` without its tests and its development dependencies."""
    shutil.copytree(JS_PACKAGE, destination, ignore=shutil.ignore_patterns("node_modules", "test"), dirs_exist_ok=True)


@contextlib.contextmanager
def workspace(*sources: Path, project: Path = JS_PACKAGE) -> Iterator[Path]:
    """Yield a temporary directory with copies of ``sources``. Node.js finds the packages in its parent.

    It also finds ``client/js`` by its package name, ``durable-streams-cluster``.
    Every script can import the polling helper as ``./eventually.mjs``.
    """
    with tempfile.TemporaryDirectory(dir=packages(project), prefix="run-") as folder:
        for source in (POLLING_HELPER, *sources):
            shutil.copy(source, folder)
        # Through a symbolic link, the package would not find its peer dependencies.
        copy_package(Path(folder, "node_modules", "durable-streams-cluster"))
        yield Path(folder)


def run_script(
    script: Path,
    arguments: Sequence[str],
    *,
    project: Path = JS_PACKAGE,
    imports: Sequence[Path] = (),
    timeout_s: float = TIMEOUT_S,
) -> str:
    """Run a script in Node.js and return its output. On failure, raise AssertionError with the output.

    The script can import ``imports`` from its own directory, and the package ``durable-streams-cluster``.
    """
    __tracebackhide__ = True
    sources = [script, *imports]
    with workspace(*sources, project=project) as folder:
        return run_cases(folder, [script.name, *arguments], sources, timeout_s)


def case_pattern() -> str:
    """Return the regular expression that selects JavaScript cases by name. An empty one selects all cases."""
    return os.environ.get("JS_CASE", "")


def run_cases(
    folder: Path, arguments: Sequence[str], sources: Sequence[Path] = (), timeout_s: float = TIMEOUT_S
) -> str:
    """Like ``run_node``, but run only the node:test cases that ``JS_CASE`` selects, and fail if there are none."""
    __tracebackhide__ = True
    pattern = case_pattern()
    options = [f"--test-reporter={HERE / 'reporter.mjs'}"]
    if pattern:
        options.append(f"--test-name-pattern={pattern}")
    output = run_node(folder, [*options, *arguments], sources, timeout_s)
    if pattern and not PASSED_CASE.search(output):
        raise AssertionError(f"JS_CASE={pattern!r} matches no node:test case that this test runs")
    return output


def run_node(folder: Path, arguments: Sequence[str], sources: Sequence[Path] = (), timeout_s: float = TIMEOUT_S) -> str:
    """Run Node.js in a workspace that has copies of ``sources``, and return its output.

    Raises:
        AssertionError: Node.js has failed or timed out. The message has the output, with paths in the repository.
    """
    __tracebackhide__ = True
    try:
        result = subprocess.run(
            [*commands()[0], *arguments],
            cwd=folder,
            env=environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        # The passed cases show how far the script has come.
        output = (error.output or b"").decode(errors="replace")
        failure = f"Node.js did not finish within {timeout_s:g} s:\n{output}"
    else:
        if result.returncode == 0:
            return result.stdout
        failure = f"Node.js exited with code {result.returncode}:\n{PASSED_CASE.sub('', result.stdout)}"
    raise AssertionError(_restore_paths(INTERNAL_FRAME.sub("", failure), sources))


def _restore_paths(output: str, sources: Sequence[Path]) -> str:
    """Replace the path of each copy in a workspace with the path of its original, relative to the repository."""
    originals = {source.name: source for source in (POLLING_HELPER, *sources)}

    def restore(match: re.Match[str]) -> str:
        path = match["path"]
        _, package, module = path.rpartition("node_modules/durable-streams-cluster/")
        if package:
            return os.path.relpath(JS_PACKAGE / module, ROOT)
        if original := originals.get(Path(path).name):
            return str(original).removeprefix(f"{ROOT}/")
        return path

    return WORKSPACE_PATH.sub(restore, output)
