"""A chat backend of this or another checkout, and the node that stores its chats."""

import argparse
import contextlib
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from durable_streams_client import tokens
from tests.support import npm
from tests.support.server_process import LOOPBACK, ROOT, Process, Server, clean_environment, free_ports, running_server

HERE = Path(__file__).parent
BACKENDS = ("typescript-ai-sdk", "typescript-tanstack", "python-ai-sdk", "python-tanstack")
CURRENT = "current"
BASELINE = "baseline"
LOG_TAIL_CHARACTERS = 2000


@dataclass(frozen=True)
class Deployment:
    """A running backend and its node."""

    name: str
    port: int
    backend: Process
    node: Server
    secure_dir: Path
    workspace: Path
    checkout: Path

    @contextlib.contextmanager
    def running_successor(self) -> Iterator[Deployment]:
        """Run another process of the backend, with the same node and log file."""
        port = free_ports(1)[0]
        backend = _launch_backend(self.name, port, self.node, self.secure_dir, self.checkout, self.workspace)
        try:
            backend.wait_ready()
            yield replace(self, port=port, backend=backend)
        finally:
            backend.kill()

    @contextlib.contextmanager
    def running_load(self, script: str, settings: Mapping[str, object]) -> Iterator[Process]:
        """Run a load generator. It imports the page adapters of the backend's checkout."""
        language, _, frontend = self.name.partition("-")
        argument = json.dumps({"language": language, "frontend": frontend, "port": self.port, **settings})
        command = [*npm.commands()[0], script, argument]
        load = Process(command, npm.environment(), self.workspace, self.workspace / "load.log")
        try:
            yield load
        finally:
            load.kill()
        if not self.backend.running:
            raise RuntimeError(f"the backend exited with code {self.backend.wait()}")


def create_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the options that select the backends and the checkouts."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backends", nargs="+", choices=BACKENDS, default=BACKENDS, help="default: all")
    parser.add_argument("--baseline", type=Path, metavar="DIR", help="compare with the backends of another checkout")
    return parser


def select_checkouts(options: argparse.Namespace) -> dict[str, Path]:
    if options.baseline is None:
        return {CURRENT: ROOT}
    return {BASELINE: options.baseline.resolve(), CURRENT: ROOT}


@contextlib.contextmanager
def running_deployment(name: str, checkout: Path) -> Iterator[Deployment]:
    """Run a checkout's backend, and a new node of this checkout with the settings and limits that ``secure`` writes."""
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))
    with contextlib.ExitStack() as stack:
        secure_dir = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="durable-streams-")), "secure")
        command = [sys.executable, "-m", "durable_streams_client.cli", "secure", str(secure_dir)]
        subprocess.run(command, env=clean_environment(), stdout=subprocess.DEVNULL, check=True)
        node = stack.enter_context(running_server("--config", str(secure_dir / "node.toml")))
        workspace = stack.enter_context(npm.workspace(*HERE.glob("*.mjs"), project=HERE))
        _install_checkout(checkout, workspace)
        port = free_ports(1)[0]
        backend = _launch_backend(name, port, node, secure_dir, checkout, workspace)
        stack.callback(_print_log, backend)
        stack.callback(backend.kill)
        backend.wait_ready()
        yield Deployment(name, port, backend, node, secure_dir, workspace, checkout)


def _install_checkout(checkout: Path, workspace: Path) -> None:
    """Replace the JavaScript package and the TypeScript backend in a workspace with those of a checkout."""
    package = workspace / "node_modules" / "durable-streams-cluster"
    shutil.rmtree(package)
    shutil.copytree(checkout / "client" / "js", package, ignore=shutil.ignore_patterns("node_modules"))
    shutil.copy(checkout / "benchmarks" / "chat_backends" / "backend.mjs", workspace)


def _launch_backend(name: str, port: int, node: Server, secure_dir: Path, checkout: Path, workspace: Path) -> Process:
    language, _, frontend = name.partition("-")
    ca_file = str(secure_dir / "ca.crt")
    arguments = [frontend, str(port)]
    env = {"SIGNING_KEY": tokens.signing_key(secure_dir / "auth.toml")}
    log = workspace / "backend.log"
    if language == "typescript":
        command = [*npm.commands()[0], "backend.mjs", *arguments, f"https://{LOOPBACK}:{node.ports['http']}"]
        return Process(command, npm.environment() | env | {"NODE_EXTRA_CA_CERTS": ca_file}, workspace, log)
    grpc_target = f"{LOOPBACK}:{node.ports['grpc']}"
    command = [sys.executable, "-m", "benchmarks.chat_backends.backend", *arguments, grpc_target, ca_file]
    env["PYTHONPATH"] = os.pathsep.join(str(checkout / part) for part in ("client", "proto"))
    return Process(command, clean_environment() | env, checkout, log)


def _print_log(backend: Process) -> None:
    if log := backend.stderr:
        print(f"  end of the backend's log:\n{log[-LOG_TAIL_CHARACTERS:]}")
