import subprocess
import sys

from tests.support.server_process import ROOT, free_ports, reserve_port


def test_port_is_reserved_only_once() -> None:
    """A port stays reserved while unbound, since tests pick ports for several servers before starting any."""
    ports = [port for _ in range(500) for port in free_ports(2)]
    assert len(set(ports)) == len(ports)
    assert not any(map(reserve_port, ports))


def test_port_reservation_excludes_other_processes() -> None:
    ports = free_ports(3)
    script = f"from tests.support.server_process import reserve_port; print(sum(map(reserve_port, {ports})))"
    assert subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, text=True) == "0\n"
