"""Installation of the wheel and the sdist into fresh environments, with pip and uv, with and without the extra.

The integration tier tries each archive and each installer once. The nightly tier tries every combination, and also the
install without the extra on the later versions of CPython that this machine has.
"""

import itertools
import os
import re
import shutil
import subprocess
import sys
import tarfile
import urllib.request
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.server_process import ROOT, Server, clean_environment, running

pytestmark = pytest.mark.integration

DISTRIBUTION = "durable-streams-cluster"
PACKAGES = (
    "client/durable_streams_client/",
    "cluster/durable_streams_cluster/",
    "proto/durable_streams_common/",
    "proto/durable_streams_proto/",
)
SERVER_PYTHON_VERSIONS = ("3.14",)
SDK_ONLY_PYTHON_VERSIONS = ("3.15",)
"""rocksdict has no build for these versions."""


class Installer(NamedTuple):
    """A tool (pip or uv) that creates virtual environments and installs packages into them."""

    name: str

    def create_venv(self, python: Path, venv: Path) -> None:
        if self.name == "uv":
            run(find_uv(), "venv", "--quiet", "--python", python, venv)
        else:
            run(python, "-m", "venv", venv)

    def install(self, venv: Path, requirement: str) -> None:
        tool = (find_uv(), "pip") if self.name == "uv" else (venv / "bin" / "python", "-m", "pip")
        target = ("--python", venv / "bin" / "python") if self.name == "uv" else ("--disable-pip-version-check",)
        run(*tool, "install", "--quiet", *target, requirement)


class InstalledServer(Server):
    """A server that runs from a virtual environment instead of this repository."""

    def __init__(self, folder: Path, venv: Path) -> None:
        super().__init__(folder)
        self.venv = venv

    def command(self) -> list[str]:
        args = super().command()
        return [str(self.venv / "bin" / "durable-streams"), *args[args.index("serve") :]]

    def environment(self) -> dict[str, str]:
        return isolated_environment()


def isolated_environment() -> dict[str, str]:
    """Return the environment variables without those that point to this repository."""
    return {name: value for name, value in clean_environment().items() if name not in {"PYTHONPATH", "VIRTUAL_ENV"}}


def run(*command: str | Path, code: int = 0) -> str:
    """Run a command outside the repository, check its exit code, and return its combined output."""
    result = subprocess.run(
        [str(arg) for arg in command],
        cwd="/",
        env=isolated_environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
        check=False,
    )
    assert result.returncode == code, (
        f"{' '.join(map(str, command))}\nexited with code {result.returncode}:\n{result.stdout}"
    )
    return result.stdout


def find_uv() -> Path:
    executable = shutil.which("uv", path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}")
    assert executable, "uv not found: `make dev` installs it"
    return Path(executable)


def find_interpreters(versions: Sequence[str]) -> Iterator[tuple[str, Path]]:
    """Yield one interpreter per minor version, searching PATH first and then version managers' directories."""
    managed = ((".pyenv", "versions"), (".local", "share", "uv", "python"), (".asdf", "installs", "python"))
    folders = [Path(folder) for folder in os.environ.get("PATH", "").split(os.pathsep) if folder]
    for parts in managed:
        folders += sorted(Path.home().joinpath(*parts).glob("*/bin"))
    probe = "import ensurepip, platform, venv; print(platform.python_implementation(), platform.python_version())"
    for minor in versions:
        for candidate in (folder / f"python{minor}" for folder in folders):
            if not os.access(candidate, os.X_OK):
                continue
            result = subprocess.run([candidate, "-c", probe], capture_output=True, text=True, timeout=60, check=False)
            if re.match(rf"CPython {re.escape(minor)}\.", result.stdout):
                yield minor, candidate
                break


def install_matrix(versions: Sequence[str]) -> Iterator[object]:
    """Yield the nightly test parameters: interpreter, archive and installer."""
    nightly = pytest.mark.nightly(part="packaging")
    interpreters = find_interpreters(versions)
    for (minor, python), archive, tool in itertools.product(interpreters, ("wheel", "sdist"), ("pip", "uv")):
        yield pytest.param(python, archive, tool, id=f"{minor}-{archive}-{tool}", marks=nightly)


@pytest.fixture(scope="module")
def archives(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Build the sdist, and the wheel from the sdist."""
    out_dir = tmp_path_factory.mktemp("dist")
    run(find_uv(), "build", "--quiet", "--out-dir", out_dir, ROOT)
    (wheel,) = out_dir.glob("*.whl")
    (sdist,) = out_dir.glob("*.tar.gz")
    return {"wheel": wheel, "sdist": sdist}


def packaged_files() -> set[str]:
    """Return the repository files that belong to a distributed package."""
    result = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", *PACKAGES],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return {path for path in result.stdout.splitlines() if (ROOT / path).is_file()}


def test_wheel_contains_only_package_files(archives: dict[str, Path]) -> None:
    expected = {path.partition("/")[2] for path in packaged_files()}
    with zipfile.ZipFile(archives["wheel"]) as wheel:
        names = {name for name in wheel.namelist() if ".dist-info/" not in name}
        metadata_files = [
            name for name in wheel.namelist() if name.endswith(("/METADATA", "/entry_points.txt", "/LICENSE"))
        ]
    assert names == expected
    assert len(metadata_files) == 3
    assert {f"{package.split('/')[1]}/py.typed" for package in PACKAGES} <= names
    assert "durable_streams_cluster/features/console/static/index.html" in names


def test_sdist_contains_only_build_inputs(archives: dict[str, Path]) -> None:
    with tarfile.open(archives["sdist"]) as sdist:
        names = {name.partition("/")[2] for name in sdist.getnames()}
    assert packaged_files() | {"pyproject.toml", "README.md", "CHANGELOG.md", "LICENSE"} <= names
    assert {name.partition("/")[0] for name in names} <= {
        "cluster", "client", "proto", "pyproject.toml", "README.md", "CHANGELOG.md", "LICENSE", "PKG-INFO", ".gitignore"
    }  # fmt: skip


def test_symbolic_link_does_not_hide_packages(archives: dict[str, Path], tmp_path: Path) -> None:
    """A failed test of the documentation leaves such a link in ``.cache``."""
    run("tar", "-xf", archives["sdist"], "-C", tmp_path, "--strip-components=1")
    (tmp_path / ".cache").mkdir()
    (tmp_path / ".cache" / "client").symlink_to(tmp_path / "client")
    run(find_uv(), "build", "--quiet", "--out-dir", tmp_path / "dist", tmp_path)
    (rebuilt,) = (tmp_path / "dist").glob("*.whl")
    with zipfile.ZipFile(rebuilt) as actual, zipfile.ZipFile(archives["wheel"]) as expected:
        assert actual.namelist() == expected.namelist()


@pytest.mark.parametrize(("python", "archive", "tool"), list(install_matrix(SDK_ONLY_PYTHON_VERSIONS)))
def test_sdk_only_install_reaches_a_node(
    python: Path, archive: str, tool: str, archives: dict[str, Path], tmp_path: Path
) -> None:
    installer = Installer(tool)
    venv = tmp_path / "venv"
    url = archives[archive].as_uri()
    installer.create_venv(python, venv)
    installer.install(venv, f"{DISTRIBUTION} @ {url}")
    check_base_install(venv, hint="needs Python 3.14")
    installer.install(venv, f"{DISTRIBUTION}[http] @ {url}")
    command = venv / "bin" / "durable-streams"
    server = Server(tmp_path / "server")
    with running(server):
        run(command, "create", "hello", "--target", f"127.0.0.1:{server.ports['grpc']}")
        assert "hello" in run(command, "list", "--target", server.url)


@pytest.mark.parametrize(
    ("python", "archive", "tool"),
    [
        pytest.param(Path(sys.executable).resolve(), "wheel", "uv", id="this-wheel-uv"),
        *install_matrix(SERVER_PYTHON_VERSIONS),
    ],
)
def test_install_and_serve(python: Path, archive: str, tool: str, archives: dict[str, Path], tmp_path: Path) -> None:
    installer = Installer(tool)
    venv = tmp_path / "venv"
    url = archives[archive].as_uri()
    installer.create_venv(python, venv)
    installer.install(venv, f"{DISTRIBUTION} @ {url}")
    check_base_install(venv, hint=f"pip install '{DISTRIBUTION}[cluster]'")
    installer.install(venv, f"{DISTRIBUTION}[cluster] @ {url}")
    check_serves(InstalledServer(tmp_path / "server", venv))
    output = run(venv / "bin" / "durable-streams", "list", "--target", "http://127.0.0.1:1", code=1)
    assert "cannot connect to" in output, "the extra must include aiohttp, which a URL target needs"
    installer.install(venv, "pytest")
    check_fixtures(venv, tmp_path / "test_mine.py")


def check_base_install(venv: Path, hint: str) -> None:
    """Check the install without the extra: the SDK and CLI work, and ``serve`` prints the hint."""
    version = re.escape(installed_version(venv))
    for command in ("durable-streams", "durable-streams-cluster"):
        assert re.search(rf"\b{version}\b", run(venv / "bin" / command, "--version"))
        output = run(venv / "bin" / command, "serve", code=2)
        assert hint in output
        assert "Traceback" not in output
    probe = "import sys, durable_streams_client; print([name for name in sys.modules if 'cluster' in name])"
    assert run(venv / "bin" / "python", "-W", "error", "-c", probe).strip() == "[]"
    # The testing module gives the same hint and does not import pytest.
    probe = "from durable_streams_client import testing; testing.running_node().__enter__()"
    assert hint in run(venv / "bin" / "python", "-c", probe, code=1)
    # Generated code rejects runtimes older than its generator, so the SDK's minimum versions must suffice.
    run(venv / "bin" / "python", "-W", "error", "-c", "import durable_streams_proto.v1.streams_pb2_grpc")
    probe = "import importlib.metadata as m; print(sorted(d.name.lower() for d in m.distributions()))"
    names = run(venv / "bin" / "python", "-c", probe)
    assert not re.search("rocksdict|msgspec|uvicorn|httptools|uvloop|prometheus|'rich'|grpcio-", names), names


def check_fixtures(venv: Path, test_file: Path) -> None:
    """Check that pytest discovers the plugin's fixtures and that they work."""
    body = (
        "    assert durable_streams_node.url.startswith('http://') and durable_streams_prefix.startswith('test_it-')\n"
    )
    test_file.write_text(f"def test_it(durable_streams_node, durable_streams_prefix):\n{body}")
    args = ("-m", "pytest", "-W", "error", "-p", "no:cacheprovider", "--rootdir", test_file.parent)
    assert "1 passed" in run(venv / "bin" / "python", *args, test_file)


def installed_version(venv: Path) -> str:
    probe = f"import importlib.metadata as m; print(m.version({DISTRIBUTION!r}))"
    return run(venv / "bin" / "python", "-c", probe).strip()


def check_serves(server: Server) -> None:
    """Check that a node starts, stores and returns a stream, serves the console, and exits with code 0 on SIGTERM."""
    open_url = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
    text = {"Content-Type": "text/plain"}
    with running(server):
        stream = server.stream("hello")
        with open_url(urllib.request.Request(stream, method="PUT", headers=text), timeout=30) as response:
            assert response.status == 201
        with open_url(
            urllib.request.Request(stream, data=b"first", method="POST", headers=text), timeout=30
        ) as response:
            assert response.status in {200, 204}
        with open_url(f"{stream}?offset=-1", timeout=30) as response:
            assert (response.status, response.read()) == (200, b"first")
        with open_url(f"{server.url}/console/main.js", timeout=30) as response:
            assert response.headers.get_content_type() == "text/javascript"
        with open_url(f"{server.url}/durable-streams.js", timeout=30) as response:
            bundle = ROOT / "cluster/durable_streams_cluster/http_api/durable-streams.js"
            assert response.read() == bundle.read_bytes()
        assert server.stop() == 0
