"""nginx with the configuration that the deployment guide documents."""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support import doc_blocks
from tests.support.server_process import LOOPBACK, free_ports, wait_until

UPSTREAM_SERVERS = re.compile(r"(?:\s*server \S+:4537(?P<options>[^;]*);)+")
HOSTNAME = "streams.example.com"
SUBJECT = ["-subj", f"/CN={HOSTNAME}", "-addext", f"subjectAltName=DNS:{HOSTNAME},IP:{LOOPBACK}"]
CERTIFICATE = "cert.pem"
"""The name of the self-signed certificate in nginx's directory."""


def find_program(name: str, package: str) -> str:
    executable = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    assert executable, f"needs {name}: apt-get install -y {package}"
    return executable


def render_nginx_config(directory: Path, port: int, gateway_ports: Sequence[int], *, has_cache: bool) -> str:
    """Return the documented nginx configuration with test ports and a test certificate, as a standalone file."""
    blocks = doc_blocks.read_inputs("docs/operations/deployment.md", "nginx")
    text, cache_zone, cache_directives = (block.code for block in blocks)
    if has_cache:
        text = cache_zone + re.sub(r"proxy_buffering off;.*", lambda _: cache_directives, text)
    certificate = f"ssl_certificate {directory}/{CERTIFICATE}; ssl_certificate_key {directory}/key.pem;"
    upstream = UPSTREAM_SERVERS.search(text)
    assert upstream is not None
    servers = "".join(f"server {LOOPBACK}:{gateway_port}{upstream['options']};" for gateway_port in gateway_ports)
    for before, after in (
        (upstream[0], servers),
        ("listen 443 ", f"listen {LOOPBACK}:{port} "),
        ("# ssl_certificate, ssl_certificate_key, server_name ...", certificate),
    ):
        assert text.count(before) == 1
        text = text.replace(before, after)
    return complete_config(directory, text)


def complete_config(directory: Path, text: str) -> str:
    """Return a standalone configuration whose ``http`` block contains ``text``."""
    temporary = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{name}_temp_path {directory}/{name};\n" for name in temporary)
    user = "user root;" if os.geteuid() == 0 else ""  # The default user could not reach the cache directory.
    main_context = (
        f"{user} daemon off; pid {directory}/pid; error_log {directory}/error.log; worker_processes 1;\nevents {{}}\n"
    )
    access_log = f"log_format protocol $server_protocol; access_log {directory}/access.log protocol;"
    return f"{main_context}http {{\n{access_log}\n{paths}{text}}}\n"


@contextlib.contextmanager
def running_nginx(directory: Path, gateway_ports: Sequence[int], *, has_cache: bool = False) -> Iterator[str]:
    """Run nginx in front of gateways and yield its URL."""
    directory.mkdir()
    (port,) = free_ports(1)
    openssl = [
        find_program("openssl", "openssl"),
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-days",
        "2",
        *SUBJECT,
    ]
    subprocess.run(
        [*openssl, "-keyout", str(directory / "key.pem"), "-out", str(directory / CERTIFICATE)],
        check=True,
        capture_output=True,
    )
    with running_config(directory, render_nginx_config(directory, port, gateway_ports, has_cache=has_cache), port):
        yield f"https://{LOOPBACK}:{port}"


@contextlib.contextmanager
def running_config(directory: Path, text: str, port: int) -> Iterator[None]:
    """Run nginx with a configuration that listens on ``port``."""
    config = directory / "nginx.conf"
    config.write_text(text)
    command = [find_program("nginx", "nginx-light"), "-p", str(directory), "-c", str(config)]
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)

    def is_listening() -> bool:
        assert child.poll() is None, child.stderr.read() if child.stderr else ""
        with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, port), 1):
            return True
        return False

    try:
        wait_until(is_listening, "nginx did not start listening")
        yield
    finally:
        child.send_signal(signal.SIGTERM)
        child.wait(20)
        if child.stderr is not None:
            child.stderr.close()
