"""nginx, HAProxy and Traefik with the configurations of ``docs/operations/grpc-proxy.md``."""

import abc
import contextlib
import os
import re
import shutil
import signal
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar

from tests.support import doc_blocks, nginx
from tests.support.server_process import LOOPBACK, ROOT, Process, Server, free_ports, wait_until

SPARE_HOST = "127.0.0.2"
"""The address of the second backend, which has the same ports as the first."""
TRAEFIK_DIRECTORY = ROOT / ".cache" / "traefik" / "env" / "bin"

Edits = Mapping[str, str]
"""Regular expressions that must match a documented configuration, and their replacements."""


def apply_edits(text: str, edits: Edits) -> str:
    for pattern, replacement in edits.items():
        text, count = re.subn(pattern, replacement, text)
        assert count, f"the configuration does not match {pattern!r}:\n{text}"
    return text


class Proxy(abc.ABC):
    """A proxy on a fixed port. It can be started repeatedly."""

    DEFAULT_TIMEOUTS: ClassVar[Edits]
    """The edits that restore the proxy's default timeouts."""

    def __init__(self, folder: Path, backend: Server, edits: Edits) -> None:
        self.folder = folder
        (self._port,) = free_ports(1)
        self.target = f"{LOOPBACK}:{self._port}"
        self._backend = backend
        self._edits = edits
        self._process: Process | None = None
        folder.mkdir()

    @abc.abstractmethod
    def _configure(self) -> list[str]:
        """Write the configuration files, and return the command that starts the proxy."""

    def _localize(self, text: str) -> str:
        """Replace the documented addresses with those of the test."""
        addresses = {
            "0.0.0.0:50051": self.target,
            "gateway-a": LOOPBACK,
            "gateway-b": SPARE_HOST,
            "4538": str(self._backend.ports["grpc"]),
            "4540": str(self._backend.ports["ops"]),
        }
        return re.sub("|".join(addresses), lambda match: addresses[match[0]], text)

    def start(self) -> None:
        process = Process(self._configure(), os.environ, self.folder, self.folder / "stderr.log")
        self._process = process

        def is_listening() -> bool:
            assert process.running, process.stderr
            with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, self._port), 1):
                return True
            return False

        wait_until(is_listening, f"{self.folder.name} did not start listening")

    def stop(self) -> None:
        if self._process is not None:
            self._process.terminate()

    def restart(self) -> None:
        self.stop()
        self.start()

    def remove_first_backend(self) -> None:  # noqa: B027
        """Send no new calls to the first backend, which is frozen. A proxy with health checks does that by itself."""


class Nginx(Proxy):
    DEFAULT_TIMEOUTS: ClassVar[Edits] = {r"\w+_timeout 24d;": ""}
    DEFAULT_BODY_LIMIT: ClassVar[Edits] = {"client_max_body_size 0;": ""}

    def _configure(self) -> list[str]:
        (block,) = doc_blocks.read_inputs("docs/operations/grpc-proxy.md", "nginx")
        text = self._localize(apply_edits(block.code, self._edits))
        config = self.folder / "nginx.conf"
        config.write_text(nginx.complete_config(self.folder, text))
        return [nginx.find_program("nginx", "nginx-light"), "-p", str(self.folder), "-c", str(config)]

    def remove_first_backend(self) -> None:
        """Reload the configuration without the backend, as an ingress controller does. Open calls remain."""
        assert self._process is not None
        self._edits = {**self._edits, "server gateway-a.*": ""}
        self._configure()
        os.kill(self._process.pid, signal.SIGHUP)


class HaProxy(Proxy):
    # HAProxy has no built-in timeouts. These are from the configuration file of Debian's package.
    DEFAULT_TIMEOUTS: ClassVar[Edits] = {"24d": "50s"}

    def _configure(self) -> list[str]:
        (block,) = doc_blocks.read_inputs("docs/operations/grpc-proxy.md", "haproxy")
        (self.folder / "haproxy.cfg").write_text(self._localize(apply_edits(block.code, self._edits)))
        return [nginx.find_program("haproxy", "haproxy"), "-db", "-f", "haproxy.cfg"]


class Traefik(Proxy):
    DEFAULT_TIMEOUTS: ClassVar[Edits] = {" *transport: .*readTimeout.*\n": ""}

    def _configure(self) -> list[str]:
        program = shutil.which("traefik", path=TRAEFIK_DIRECTORY) or shutil.which("traefik")
        assert program, "needs traefik: make .cache/traefik/.installed"
        static, routes = doc_blocks.read_inputs("docs/operations/grpc-proxy.md", "traefik")
        text = self._localize(apply_edits(static.code, self._edits))
        (self.folder / "traefik.yaml").write_text(text + "global: {checkNewVersion: false}\n")
        (self.folder / "routes.yaml").write_text(self._localize(routes.code))
        return [program, "--configFile=traefik.yaml"]
