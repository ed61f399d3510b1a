"""One network namespace per node, connected by a bridge, with nftables rules that drop packets between nodes.

Clients can reach every node unless a test calls ``drop_from_host``. This requires root, ``ip`` and ``tc`` (iproute2),
and ``nft`` (nftables). Latency is not injected, because the kernel may lack netem.
"""

import itertools
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

TABLE: Final = "chaos"
"""Name of the nftables table in each namespace."""
REQUIRED_PROGRAMS: Final = ("ip", "tc", "nft")


def unavailable_reason() -> str:
    """Return the reason why network namespaces are unavailable, or an empty string if they are available."""
    if os.geteuid() != 0:
        return "requires root"
    not_found = [program for program in REQUIRED_PROGRAMS if shutil.which(program) is None]
    if not_found:
        return f"{' and '.join(not_found)} missing (Debian: iproute2, nftables)"
    result = subprocess.run(
        ["unshare", "--net", "nft", "add", "table", "inet", TABLE], capture_output=True, text=True, check=False
    )
    return f"cannot run nft in a network namespace: {result.stderr.strip()[:100]}" if result.returncode else ""


_network_ids = itertools.count()


class Network:
    """A bridge and one namespace per node. Names include the process ID, so concurrent runs do not collide."""

    def __init__(self, count: int) -> None:
        # The kernel deletes namespaces asynchronously, so each network of this process needs new names.
        self._tag = f"c{os.getpid() % 100_000}-{next(_network_ids) % 1000}"
        subnet = f"10.{200 + os.getpid() % 50}.{os.getpid() // 50 % 250}"
        self.hosts: Sequence[str] = [f"{subnet}.{10 + i}" for i in range(count)]
        self._gateway = f"{subnet}.1"
        self._cleanup_commands: list[list[str]] = []

    def create(self) -> None:
        """Create the bridge, the namespaces and the veth pairs that connect them."""
        bridge = f"{self._tag}b"
        _run("ip", "link", "add", bridge, "type", "bridge")
        self._cleanup_commands.append(["ip", "link", "del", bridge])
        _run("ip", "addr", "add", f"{self._gateway}/24", "dev", bridge)
        _run("ip", "link", "set", bridge, "up")
        for index, host in enumerate(self.hosts):
            name = self.namespace(index)
            host_veth = f"{self._tag}v{index}"
            _run("ip", "netns", "add", name)
            self._cleanup_commands.append(["ip", "netns", "del", name])
            _run("ip", "link", "add", host_veth, "type", "veth", "peer", "name", "eth0", "netns", name)
            self._cleanup_commands.append(["ip", "link", "del", host_veth])
            _run("ip", "link", "set", host_veth, "master", bridge, "up")
            _run("ip", "-n", name, "addr", "add", f"{host}/24", "dev", "eth0")
            _run("ip", "-n", name, "link", "set", "lo", "up")
            _run("ip", "-n", name, "link", "set", "eth0", "up")

    def namespace(self, index: int) -> str:
        return f"{self._tag}n{index}"

    def command_prefix(self, index: int) -> list[str]:
        """Return the command prefix that runs a program in a node's namespace. The program keeps the process ID."""
        return ["ip", "netns", "exec", self.namespace(index)]

    def drop(self, receiver: int, senders: Iterable[int], percent: int = 100) -> None:
        """Drop ``percent`` percent of the packets that ``senders`` send to node ``receiver``."""
        sampling = "" if percent == 100 else f"numgen random mod 100 < {percent} "
        self._add_rules(receiver, [f"ip saddr {self.hosts[sender]} {sampling}drop" for sender in senders])

    def drop_from_host(self, receiver: int, port: int | None = None) -> None:
        """Drop the packets that processes outside the namespaces send to a node, or only to one of its TCP ports."""
        destination = "" if port is None else f"tcp dport {port} "
        self._add_rules(receiver, [f"ip saddr {self._gateway} {destination}drop"])

    def _add_rules(self, receiver: int, rules: Iterable[str]) -> None:
        lines = [
            f"add table inet {TABLE}",
            f"add chain inet {TABLE} input {{ type filter hook input priority 0; policy accept; }}",
            *(f"add rule inet {TABLE} input {rule}" for rule in rules),
        ]
        _run(*self.command_prefix(receiver), "nft", "-f", "-", stdin="\n".join(lines))

    def cut(self, one: int, other: int) -> None:
        """Drop all packets between two nodes, in both directions."""
        self.drop(one, [other])
        self.drop(other, [one])

    def isolate(self, index: int) -> None:
        """Drop all packets between one node and all others."""
        for other in range(len(self.hosts)):
            if other != index:
                self.cut(index, other)

    @contextmanager
    def throttled(self, mbit_per_s: int) -> Iterator[None]:
        """Limit the bandwidth from each node to each other node."""
        lines = ["qdisc add dev eth0 root handle 1: htb"]
        for number, host in enumerate(self.hosts, 1):
            lines += [
                f"class add dev eth0 parent 1: classid 1:{number} htb rate {mbit_per_s}mbit quantum 1500",
                f"filter add dev eth0 parent 1: protocol ip u32 match ip dst {host} flowid 1:{number}",
            ]
        with ExitStack() as stack:
            for index in range(len(self.hosts)):
                _run(*self.command_prefix(index), "tc", "-batch", "-", stdin="\n".join(lines) + "\n")
                stack.callback(_run, *self.command_prefix(index), "tc", "qdisc", "del", "dev", "eth0", "root")
            yield

    def heal(self) -> None:
        """Remove all drop rules."""
        for index in range(len(self.hosts)):
            _run(*self.command_prefix(index), "nft", "flush", "ruleset")

    def remove(self) -> None:
        """Delete the namespaces, the veth pairs and the bridge."""
        for command in reversed(self._cleanup_commands):
            subprocess.run(command, capture_output=True, check=False)
        self._cleanup_commands.clear()


def _run(*command: str, stdin: str = "") -> None:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    assert not result.returncode, f"{' '.join(command)}: {result.stderr}"
