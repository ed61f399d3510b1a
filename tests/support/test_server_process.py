import subprocess
import sys

from tests.support.server_process import ROOT, free_ports, take_port


def test_a_port_is_given_once() -> None:
    """A port stays reserved while unbound, since tests pick ports for several servers before starting any."""
    given = [port for _ in range(500) for port in free_ports(2)]
    assert len(set(given)) == len(given)
    assert not any(map(take_port, given))


def test_a_port_is_given_to_one_process_only() -> None:
    ports = free_ports(3)
    asks = f"from tests.support.server_process import take_port; print(sum(map(take_port, {ports})))"
    assert subprocess.check_output([sys.executable, "-c", asks], cwd=ROOT, text=True) == "0\n"
