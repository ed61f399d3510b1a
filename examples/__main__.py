"""Build and serve a web example: ``python examples NAME [--nodes 3] [--shards 2]``.

The nodes and the example's backend run in separate processes, so that you can kill one of them and watch the page.
If DURABLE_STREAMS_TARGET or DURABLE_STREAMS_URL is set, the example uses that cluster instead.

An example with a ``schema.sql`` also gets a temporary PostgreSQL server, and a connector that reads its ``sync.toml``.
An example with an ``aggregator.py`` runs it as another process, and one with a ``node.toml`` configures the nodes.
The chats get a cluster that requires tokens, and a scripted model server unless a model is configured.
"""

import argparse
import contextlib
import hmac
import itertools
import os
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from durable_streams_client.testing.postgres import PostgresNotFoundError, PostgresNotReadyError, running_postgres
from durable_streams_common.signals import termination_signals

HERE = Path(__file__).parent
BACKENDS = {"ai-chat": "app:app", "dashboard": "backend:app", "notes": "notes:app", "presence": "board:app"}
"""The ASGI application of each example that has a Python backend."""
NEXTJS = "nextjs"
BASE_PORTS = {"ai-chat": 4600, NEXTJS: 4700, "presence": 4800, "notes": 4900, "dashboard": 5100}
"""The first port of each example's cluster. They differ, so that the examples can run together."""
DEFAULT_PAGE_PORT = 8000
RESTART_TIMEOUT_S = 30
HOST = "127.0.0.1"
CLI = "durable_streams_client.cli"
SAMPLE_UPDATE = "UPDATE tasks SET title = 'Hello from psql' WHERE id = '1'"
CHAT_VARIABLES = ("DURABLE_STREAMS_TARGET", "DURABLE_STREAMS_URL", "DURABLE_STREAMS_AUTH_FILE")
NEXTJS_VARIABLES = {"NEXT_TELEMETRY_DISABLED": "1"}
NODE_PORT_STRIDE = 10
GATEWAY_PORT_OFFSET = 5
"""The gateway listens after the ports of the first node, which has five with shards."""


def build(example: Path) -> None:
    """Install the npm dependencies and bundle the pages, unless the bundle is newer than its sources."""
    outputs = [*example.glob("built/*"), *example.glob(".next/BUILD_ID")]
    built_at = max((path.stat().st_mtime for path in outputs), default=0)
    sources = [example / "package.json", *HERE.glob("shared/*")]
    sources += [path for path in HERE.parent.glob("client/js/**/*.js") if "node_modules" not in path.parts]
    for directory in ("pages", "app", "lib"):
        sources += example.glob(f"{directory}/**/*")
    if all(path.stat().st_mtime <= built_at for path in sources):
        return
    npm = shutil.which("npm")
    if npm is None:
        sys.exit("building the pages requires Node.js 26 or later with npm: https://nodejs.org")
    print("building the pages ...")
    for name in ("durable-streams-cluster", "examples-shared"):
        package = example / "node_modules" / name
        if package.is_dir() and not package.is_symlink():
            shutil.rmtree(package)  # npm does not update its copy of a local package.
    install = ["install", "--no-package-lock", "--no-audit", "--no-fund", "--loglevel=error"]
    for arguments in (install, ["run", "--silent", "build"]):
        subprocess.run([npm, *arguments], cwd=example, env=os.environ | NEXTJS_VARIABLES, check=True)  # noqa: S603


@contextlib.contextmanager
def run_program(*command: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Run a program in its own session. Ctrl-C then reaches only this process, which stops the rest in order."""
    process = subprocess.Popen(command, stdin=subprocess.PIPE, text=True, start_new_session=True, **options)  # noqa: S603
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def run_module(*arguments: str, **options: Any) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
    """Run a Python module with ``run_program``."""
    return run_program(sys.executable, "-m", *arguments, **options)


def wait_until_ready(process: subprocess.Popen[str]) -> list[str]:
    """Return the lines that a server prints before its ready line. Exit if the server exits first."""
    lines: list[str] = []
    for line in process.stdout or ():
        if line.startswith("ready "):
            return lines
        lines.append(line)
    sys.exit("the cluster did not start")


def relay(lines: Iterable[str]) -> None:
    """Print lines as they arrive."""
    for line in lines:
        print(line, end="")


def enable_authentication(auth_file: Path, *, is_configured: bool) -> None:
    """Export the path of an auth file for the nodes and the backend. Create the file on the first run."""
    if is_configured:
        if missing := [name for name in CHAT_VARIABLES if name not in os.environ]:
            sys.exit(f"to use an existing cluster, also set {' and '.join(missing)}")
        return
    if not auth_file.exists():
        auth_file.parent.mkdir(parents=True, exist_ok=True)
        auth_file.touch(mode=0o600)
        auth_file.write_text(f'[signing]\nkeys = ["{secrets.token_hex(32)}"]\n\n[tenants]\nstored-bytes = "100MiB"\n')
    os.environ["DURABLE_STREAMS_AUTH_FILE"] = str(auth_file)


def start_model(stack: contextlib.ExitStack) -> None:
    """Start the scripted model server and export its address, unless the environment selects a model."""
    if not os.environ.get("OPENAI_API_KEY") and not os.environ.get("OPENAI_BASE_URL"):
        print("starting a scripted model; set OPENAI_API_KEY or OPENAI_BASE_URL to use a real one")
        with socket.create_server((HOST, 0)) as listener:
            flags = [f"--app-dir={HERE / 'ai-chat'}", f"--fd={listener.fileno()}", "--log-level=warning"]
            stack.enter_context(run_module("uvicorn", "model:app", *flags, pass_fds=[listener.fileno()]))
            port = listener.getsockname()[1]
        os.environ |= {"OPENAI_BASE_URL": f"http://{HOST}:{port}/v1", "OPENAI_MODEL": "scripted"}
    # The OpenAI client requires a key even if the server does not.
    os.environ["OPENAI_API_KEY"] = os.environ.get("OPENAI_API_KEY") or "none"


def start_cluster(
    stack: contextlib.ExitStack, config: Path, data_dir: Path, nodes: int, shards: int, base_port: int
) -> subprocess.Popen[str]:
    """Start a cluster, export its addresses to the environment, and return the ``cluster up`` process."""
    print(f"starting the cluster, with its data in {data_dir}/ ...")
    env = {"DURABLE_STREAMS_LOG_LEVEL": "error", **os.environ}
    node_env = {"DURABLE_STREAMS_CONFIG": str(config), **env} if config.exists() else env
    flags = [f"--nodes={nodes}", f"--shards={shards}", f"--base-port={base_port}", f"--data-dir={data_dir}"]
    cluster = stack.enter_context(run_module(CLI, "cluster", "up", *flags, stdout=subprocess.PIPE, env=node_env))
    banner = wait_until_ready(cluster)
    targets = ",".join(f"{HOST}:{base_port + NODE_PORT_STRIDE * node + 1}" for node in range(nodes))
    # The pages fail over between the nodes. A gateway would hide an outage from them while it retries.
    urls = ",".join(f"http://{HOST}:{base_port + NODE_PORT_STRIDE * node}" for node in range(nodes))
    os.environ |= {"DURABLE_STREAMS_TARGET": targets, "DURABLE_STREAMS_URL": urls}
    # `cluster up` prints each node's process ID, and the command that kills the leader after each election.
    relay(line for line in banner if " pid " in line or "test failover" in line)
    threading.Thread(target=relay, args=(cluster.stdout,)).start()
    return cluster


def start_gateway(stack: contextlib.ExitStack, port: int) -> None:
    """Start a gateway, and export its URL for the agent of the notes."""
    flags = [f"--target={os.environ['DURABLE_STREAMS_TARGET']}", f"--http={HOST}:{port}", f"--ops={HOST}:0"]
    env = {"DURABLE_STREAMS_LOG_LEVEL": "error", **os.environ}
    wait_until_ready(stack.enter_context(run_module(CLI, "gateway", *flags, stdout=subprocess.PIPE, env=env)))
    os.environ["AGENT_URL"] = f"http://{HOST}:{port}"


def start_postgres(stack: contextlib.ExitStack, schema: Path) -> str:
    """Start PostgreSQL, load a schema, export the DSN to the environment, and return the command that runs psql."""
    print("starting PostgreSQL, with temporary data ...")
    try:
        postgres = stack.enter_context(running_postgres())
    except (PostgresNotFoundError, PostgresNotReadyError) as error:
        sys.exit(str(error))
    psql = [str(postgres.program("psql")), postgres.dsn()]
    subprocess.run([*psql, "--quiet", "--no-psqlrc", "--set=ON_ERROR_STOP=1", f"--file={schema}"], check=True)  # noqa: S603
    os.environ["DURABLE_STREAMS_POSTGRES_DSN"] = postgres.dsn()
    return shlex.join(psql)


def start_connector(stack: contextlib.ExitStack, config: Path) -> subprocess.Popen[str]:
    """Start the connector that copies an example's tables to a stream."""
    connector = stack.enter_context(run_module(CLI, "postgres", "sync", f"--config={config}", "--log-level=warning"))
    print(f"kill the connector to test a crash:  kill -9 {connector.pid}")
    return connector


def start_aggregator(stack: contextlib.ExitStack, script: Path) -> subprocess.Popen[str]:
    """Start the program that computes an example's totals."""
    aggregator = stack.enter_context(run_program(sys.executable, str(script)))
    print(f"kill the aggregator to test a crash:  kill -9 {aggregator.pid}")
    return aggregator


def is_listening(port: int) -> bool:
    """Return whether a local port accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def choose_page_port() -> int:
    """Return the port in PORT, or else the first free one from 8000. Exit if the requested port is in use."""
    if "PORT" not in os.environ:
        return next(port for port in itertools.count(DEFAULT_PAGE_PORT) if not is_listening(port))
    port = int(os.environ["PORT"])
    if is_listening(port):
        sys.exit(f"port {port} is in use: stop the program that uses it, or set PORT to another port")
    return port


def restart_nodes(cluster: subprocess.Popen[str]) -> None:
    """Restart the dead nodes, and wait for them, because the other programs need them in order to start."""
    print(file=cluster.stdin, flush=True)  # `cluster up` restarts its dead nodes on Enter.
    ports = [int(target.rpartition(":")[2]) for target in os.environ["DURABLE_STREAMS_TARGET"].split(",")]
    deadline = time.monotonic() + RESTART_TIMEOUT_S
    while not all(is_listening(port) for port in ports) and time.monotonic() < deadline:
        time.sleep(0.05)


def start_nextjs(stack: contextlib.ExitStack, port: int) -> subprocess.Popen[str]:
    """Start the production server of Next.js, with the cluster's signing key."""
    key = tomllib.loads(Path(os.environ["DURABLE_STREAMS_AUTH_FILE"]).read_text("utf-8-sig"))["signing"]["keys"][0]
    # A derived secret keeps the users logged in across restarts.
    session_secret = hmac.new(key.encode(), b"sessions", "sha256").hexdigest()
    env = {"SESSION_SECRET": session_secret, **os.environ, **NEXTJS_VARIABLES, "DURABLE_STREAMS_SIGNING_KEY": key}
    command = ["node", "node_modules/.bin/next", "start", f"--hostname={HOST}", f"--port={port}"]
    server = stack.enter_context(run_program(*command, cwd=HERE / NEXTJS, env=env, stdout=subprocess.DEVNULL))
    stack.callback(server.kill)  # After SIGTERM, it would finish its answers, which can take minutes.
    return server


def start_backend(stack: contextlib.ExitStack, name: str, port: int) -> subprocess.Popen[str]:
    """Start an example's backend, and wait until it accepts connections."""
    if name == NEXTJS:
        backend = start_nextjs(stack, port)
    else:
        arguments = [str(HERE / name), BACKENDS[name], str(port)]
        backend = stack.enter_context(run_program(sys.executable, str(HERE / "run_backend.py"), *arguments))
    while not is_listening(port):
        if backend.poll() is not None:
            sys.exit("the backend did not start")
        time.sleep(0.05)
    print(f"kill the backend to test a crash:  kill -9 {backend.pid}")
    print(f"\nopen http://{HOST}:{port}/  (Enter restarts what you killed, and Ctrl-C stops everything)")
    return backend


def main() -> None:
    """Serve the example until Ctrl-C is pressed."""
    parser = argparse.ArgumentParser(prog="python examples", description=__doc__)
    parser.add_argument("name", choices=BASE_PORTS)
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5), default=1, help="size of the cluster (default 1)")
    parser.add_argument("--shards", type=int, default=1, metavar="N", help="its number of shards (default 1)")
    parser.add_argument("--base-port", type=int, metavar="PORT", help="its first port (default: one for each example)")
    options = parser.parse_args()
    example = HERE / options.name
    data_dir = Path("data", "examples", options.name)
    with contextlib.ExitStack() as stack:
        psql = start_postgres(stack, example / "schema.sql") if (example / "schema.sql").exists() else None
        build(example)
        is_configured = "DURABLE_STREAMS_TARGET" in os.environ or "DURABLE_STREAMS_URL" in os.environ
        if options.name in ("ai-chat", NEXTJS):
            enable_authentication(data_dir.absolute() / "auth.toml", is_configured=is_configured)
            start_model(stack)
        cluster = None
        if not is_configured:
            cluster_dir = data_dir / f"{options.nodes}x{options.shards}"
            base_port = options.base_port or BASE_PORTS[options.name]
            cluster = start_cluster(stack, example / "node.toml", cluster_dir, options.nodes, options.shards, base_port)
            if options.name == "notes" and options.nodes > 1:  # The agent's YjsProvider takes only one URL.
                start_gateway(stack, base_port + GATEWAY_PORT_OFFSET)
        aggregator = None
        if (example / "aggregator.py").exists():
            aggregator = start_aggregator(stack, example / "aggregator.py")
        connector = None
        if psql is not None:
            print(f'change a row and watch the page:\n  {psql} -c "{SAMPLE_UPDATE}"')
            connector = start_connector(stack, example / "sync.toml")
        port = choose_page_port()
        backend = start_backend(stack, options.name, port)
        for _ in sys.stdin:
            if cluster is not None:
                restart_nodes(cluster)
            if connector is not None and connector.poll() is not None:
                connector = start_connector(stack, example / "sync.toml")
            if aggregator is not None and aggregator.poll() is not None:
                aggregator = start_aggregator(stack, example / "aggregator.py")
            if backend.poll() is not None:
                backend = start_backend(stack, options.name, port)
        backend.wait()  # Standard input is closed, so nothing can be restarted.


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    for signum in (signal.SIGINT, *termination_signals()):
        signal.signal(signum, lambda *_: sys.exit())
    main()
