"""One network namespace per node, connected by a bridge, with nftables rules that drop packets between nodes.

Only traffic between nodes is dropped; clients can always reach every node. This requires root, ``ip`` (iproute2) and
``nft`` (nftables). Latency is not injected, because the kernel may lack netem.
"""

import itertools
import os
import shutil
import subprocess
from collections.abc import Iterable, Sequence
from typing import Final

LOSS: Final = "chaos"
"""Name of the nftables table in each namespace."""
PROGRAMS: Final = ("ip", "nft")


def missing() -> str:
    """Return the reason why network namespaces are unavailable, or an empty string if they are available."""
    if os.geteuid() != 0:
        return "requires root"
    lacking = [program for program in PROGRAMS if shutil.which(program) is None]
    if lacking:
        return f"{' and '.join(lacking)} missing (Debian: iproute2, nftables)"
    tried = subprocess.run(
        ["unshare", "--net", "nft", "add", "table", "inet", LOSS], capture_output=True, text=True, check=False
    )
    return f"cannot run nft in a network namespace: {tried.stderr.strip()[:100]}" if tried.returncode else ""


_networks = itertools.count()


class Network:
    """A bridge and one namespace per node. Names include the process ID, so concurrent runs do not collide."""

    def __init__(self, count: int) -> None:
        # The kernel deletes namespaces asynchronously, so each network of this process needs new names.
        self._tag = f"c{os.getpid() % 100_000}-{next(_networks) % 1000}"
        subnet = f"10.{200 + os.getpid() % 50}.{os.getpid() // 50 % 250}"
        self.hosts: Sequence[str] = [f"{subnet}.{10 + each}" for each in range(count)]
        self._gateway = f"{subnet}.1"
        self._made: list[list[str]] = []

    def make(self) -> None:
        """Create the bridge, the namespaces and the veth pairs that connect them."""
        bridge = f"{self._tag}b"
        _run("ip", "link", "add", bridge, "type", "bridge")
        self._made.append(["ip", "link", "del", bridge])
        _run("ip", "addr", "add", f"{self._gateway}/24", "dev", bridge)
        _run("ip", "link", "set", bridge, "up")
        for number, host in enumerate(self.hosts):
            name, outer = self.namespace(number), f"{self._tag}v{number}"
            _run("ip", "netns", "add", name)
            self._made.append(["ip", "netns", "del", name])
            _run("ip", "link", "add", outer, "type", "veth", "peer", "name", "eth0", "netns", name)
            self._made.append(["ip", "link", "del", outer])
            _run("ip", "link", "set", outer, "master", bridge, "up")
            _run("ip", "-n", name, "addr", "add", f"{host}/24", "dev", "eth0")
            _run("ip", "-n", name, "link", "set", "lo", "up")
            _run("ip", "-n", name, "link", "set", "eth0", "up")

    def namespace(self, number: int) -> str:
        return f"{self._tag}n{number}"

    def prefix(self, number: int) -> list[str]:
        """Return the command prefix that runs a program in a node's namespace. The program keeps the process ID."""
        return ["ip", "netns", "exec", self.namespace(number)]

    def drop(self, at: int, senders: Iterable[int], percent: int = 100) -> None:
        """Drop ``percent`` percent of the packets that ``senders`` send to node ``at``."""
        chance = "" if percent == 100 else f"numgen random mod 100 < {percent} "
        rules = [f"add rule inet {LOSS} input ip saddr {self.hosts[sender]} {chance}drop" for sender in senders]
        lines = [
            f"add table inet {LOSS}",
            f"add chain inet {LOSS} input {{ type filter hook input priority 0; policy accept; }}",
            *rules,
        ]
        _run(*self.prefix(at), "nft", "-f", "-", stdin="\n".join(lines))

    def cut(self, one: int, other: int) -> None:
        """Drop all packets between two nodes, in both directions."""
        self.drop(one, [other])
        self.drop(other, [one])

    def isolate(self, number: int) -> None:
        """Drop all packets between one node and all others."""
        for other in range(len(self.hosts)):
            if other != number:
                self.cut(number, other)

    def heal(self) -> None:
        """Remove all drop rules."""
        for number in range(len(self.hosts)):
            _run(*self.prefix(number), "nft", "flush", "ruleset")

    def remove(self) -> None:
        """Delete the namespaces, the veth pairs and the bridge."""
        for command in reversed(self._made):
            subprocess.run(command, capture_output=True, check=False)
        self._made.clear()


def _run(*command: str, stdin: str = "") -> None:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    assert not done.returncode, f"{' '.join(command)}: {done.stderr}"
