"""An emulated Kubernetes control plane: pod addresses, probes, Service endpoints and rolling updates.

As in Kubernetes, a recreated pod gets a new IP address. Its DNS name resolves to the new address, and the old one
becomes unreachable. Like kube-proxy, the emulator updates the Service rules in each network namespace shortly after the
endpoints change.
"""

import asyncio
import contextlib
import http.client
import itertools
import ssl
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from tests.e2e.kubernetes import runtime
from tests.e2e.kubernetes.pods import Object, Pod, Probe, of_template, of_workload, service_links
from tests.e2e.kubernetes.runtime import Running
from tests.robustness.chaos.network import Network

ADDRESSES = 28
"""Size of the address pool. Every pod start uses a new address."""
PROXY_S = 1.0
"""Delay between the request to terminate a pod and its removal from the Service endpoints."""
LIMIT_S = 90.0
"""Upper bound for any wait. Exceeding it indicates a failure."""
DOMAIN = "cluster.local"
ROUTE = ("ip", "route", "add", "10.96.0.0/16", "dev", "eth0")
"""Route for cluster IPs. No interface has such an address; DNAT rewrites it before the packet leaves the namespace."""


@dataclass
class Place:
    """A started pod and its probe state."""

    container: Running
    number: int
    address: str
    watching: asyncio.Task[None] | None = None
    ready: bool = False
    ending: bool = False


class Kubernetes:
    """An emulated cluster with a single Kubernetes namespace."""

    def __init__(self, root: Path, folder: Path, namespace: str = "ns") -> None:
        """Create a cluster that runs pods from the image mounted at ``root`` and writes only to ``directory``."""
        self.objects: Sequence[Object] = ()
        self.places: dict[str, Place] = {}
        self.restarts: list[str] = []
        """Pods that the kubelet would have restarted because they exited or failed a startup or liveness probe."""
        self._root, self._folder, self._namespace = root, folder, namespace
        self._volumes = folder / "volumes"
        self._volumes.mkdir(parents=True)
        self._network = Network(ADDRESSES)
        self._free = iter(range(ADDRESSES))
        self._runs = itertools.count()
        self._outside: list[int] = []
        """Indexes of the network namespaces in which clients run."""
        self._proxied: dict[int, str] = {}
        self._proxying = asyncio.Lock()

    async def __aenter__(self) -> Self:
        try:
            await asyncio.to_thread(self._network.make)
        except BaseException:
            self._network.remove()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            for name in list(self.places):
                await self.kill(name)
        finally:
            await asyncio.to_thread(self._network.remove)

    # --- Rendered objects

    def workload(self, component: str) -> Object:
        (found,) = (
            each
            for each in self.objects
            if each["kind"] in ("StatefulSet", "Deployment")
            and each["metadata"]["labels"]["app.kubernetes.io/component"] == component
        )
        return found

    def names(self, component: str) -> list[str]:
        """Return the names of the component's desired pods."""
        workload = self.workload(component)
        return [f"{workload['metadata']['name']}-{number}" for number in range(workload["spec"]["replicas"])]

    @property
    def services(self) -> dict[str, str]:
        """The cluster IP of each Service that is not headless."""
        named = [each for each in self.objects if each["kind"] == "Service" and each["spec"].get("clusterIP") != "None"]
        return {each["metadata"]["name"]: f"10.96.0.{10 + number}" for number, each in enumerate(named)}

    def claim(self, pod: str) -> Path:
        (template,) = self.workload("node")["spec"]["volumeClaimTemplates"]
        return self._volumes / f"{template['metadata']['name']}-{pod}"

    # --- Pod lifecycle

    async def start(self, component: str, *names: str) -> None:
        """Start pods in parallel, or each after its predecessor is ready, as the workload's policy specifies."""
        workload, env = self.workload(component), service_links(self.objects, self.services)
        pods = [of_workload(self.objects, workload, name, env) for name in names]
        if workload["kind"] == "StatefulSet" and workload["spec"].get("podManagementPolicy") != "Parallel":
            for pod in pods:
                await self.run(pod)
                await self.ready(pod.name)
        else:
            await asyncio.gather(*map(self.run, pods))

    async def run(self, pod: Pod) -> Place:
        number = next(self._free)
        address = self._network.hosts[number]
        await _run(*self._network.prefix(number), *ROUTE)
        folder = self._folder / f"run{next(self._runs)}-{pod.name}"
        prefix = self._network.prefix(number)
        hosts = self._names() | {address: [f"{pod.name}.{self._domain_of(pod)}", pod.name]}
        container = await runtime.start(pod, self._root, prefix, folder, self._volumes, hosts)
        place = self.places[pod.name] = Place(container, number, address)
        await self._proxy()
        if pod.readiness is not None:
            place.watching = asyncio.create_task(self._watch(place), name=f"kubelet of {pod.name}")
        return place

    async def outside(self) -> Sequence[str]:
        """Create a client network namespace that can reach cluster IPs, and return the command prefix to enter it."""
        number = next(self._free)
        await _run(*self._network.prefix(number), *ROUTE)
        self._outside.append(number)
        await self._proxy()
        return self._network.prefix(number)

    async def run_test(self, template: Object) -> tuple[int, str]:
        """Run a pod to completion, as ``helm test`` does, and return its exit code and output."""
        pod = of_template(self.objects, template["spec"], template["metadata"]["name"], {}, {})
        place = await self.run(pod)
        async with asyncio.timeout(LIMIT_S):
            code = await place.container.ended()
        del self.places[pod.name]
        return code, place.container.log.read_text()

    async def stop(self, name: str) -> None:
        """Terminate a pod and assert that it exits with code 0 within its grace period."""
        place = self.places[name]
        place.ending = True
        rewriting = asyncio.create_task(self._proxy_later())
        code = await place.container.stop()
        assert code == 0, f"{name} exited with code {code}: {self.log(name)}"
        await rewriting
        await self._forget(name)

    async def kill(self, name: str) -> None:
        """Kill a pod, as if its machine had failed."""
        self.places[name].ending = True
        await self.places[name].container.kill()
        await self._forget(name)

    async def _forget(self, name: str) -> None:
        place = self.places.pop(name)
        if place.watching is not None:
            place.watching.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await place.watching  # Propagate any error from the probe task.
        await self._proxy()

    async def rolling_restart(self, component: str) -> None:
        """Replace all pods of a component, one at a time.

        As in a StatefulSet, the highest ordinal goes first, and each new pod must be ready for ``minReadySeconds``. For
        a Deployment with a surge of one, the new pod starts before the old one is terminated.
        """
        spec = self.workload(component)["spec"]
        surge = spec.get("strategy", {}).get("rollingUpdate", {}).get("maxSurge", 0)
        for number, name in reversed(list(enumerate(self.names(component)))):
            if surge:
                await self.start(component, f"new-{number}")
                await self.ready(f"new-{number}")
                await self.stop(name)
                place = self.places[name] = self.places.pop(f"new-{number}")
                place.container.pod = replace(place.container.pod, name=name)
            else:
                await self.stop(name)
                await self.start(component, name)
                await self.ready(name)
            await asyncio.sleep(spec.get("minReadySeconds", 0))

    # --- Status and probes

    async def ready(self, *names: str) -> None:
        await self.until(lambda: all(self.places[name].ready for name in names), f"{', '.join(names)} ready")

    async def until(self, holds: Callable[[], bool], what: str) -> None:
        try:
            async with asyncio.timeout(LIMIT_S):
                while not holds():  # noqa: ASYNC110  # Other processes set no event.
                    await asyncio.sleep(0.05)
        except TimeoutError:
            logs = "\n".join(f"--- {name}\n{self.log(name)}" for name in self.places)
            raise AssertionError(f"timed out after {LIMIT_S:g} s waiting for: {what}\n{logs}") from None

    def log(self, name: str) -> str:
        return self.places[name].container.log.read_text(errors="replace")[-3_000:]

    async def execute(self, name: str, *command: str) -> str:
        """Run a command like ``kubectl exec``, assert that it succeeds, and return its output."""
        code, said = await self.places[name].container.execute(*command)
        assert code == 0, f"{' '.join(command)} in {name}: {said}"
        return said

    async def probe(self, name: str, path: str) -> tuple[int, str]:
        """Send a GET request to the pod's ops listener and return the status and body."""
        place = self.places[name]
        assert place.container.pod.liveness is not None
        return await asyncio.to_thread(_get, place.address, replace(place.container.pod.liveness, path=path))

    async def _watch(self, place: Place) -> None:
        """Emulate the kubelet: run the startup probe, then the readiness and liveness probes."""
        pod = place.container.pod
        assert pod.startup is not None
        assert pod.readiness is not None
        assert pod.liveness is not None
        # Poll more often than Kubernetes does.
        for _ in range(int(pod.startup.failures * pod.startup.period_s / 0.25)):
            if place.ending or await self._answers(place, pod.startup):
                break
            await asyncio.sleep(0.25)
        else:
            self.restarts.append(f"{pod.name} did not start")
        await asyncio.gather(self._look(place, pod.readiness), self._live(place, pod.liveness))

    async def _look(self, place: Place, probe: Probe) -> None:
        failed = 0
        while not place.ending:
            good = await self._answers(place, probe)
            failed = 0 if good else failed + 1
            if good != place.ready and (good or failed >= probe.failures) and not place.ending:
                place.ready = good
                await self._proxy()
            # Poll more often than Kubernetes does, to shorten the test.
            await asyncio.sleep(min(0.5, probe.period_s))

    async def _live(self, place: Place, probe: Probe) -> None:
        while not place.ending:
            if not await self._answers(place, probe) and not place.ending:
                self.restarts.append(f"{place.container.pod.name}: liveness failed")
            await asyncio.sleep(min(1.0, probe.period_s))

    async def _answers(self, place: Place, probe: Probe) -> bool:
        if not place.container.runs and not place.ending:
            place.ending = True
            self.restarts.append(f"{place.container.pod.name} exited: {self.log(place.container.pod.name)}")
        with contextlib.suppress(OSError, http.client.HTTPException):
            status, _ = await asyncio.to_thread(_get, place.address, probe)
            return 200 <= status < 400
        return False

    # --- DNS and Services

    def _domain_of(self, pod: Pod) -> str:
        """Return the pod's DNS domain. For a pod without a headless Service, this is a placeholder."""
        return f"{pod.subdomain}.{self._namespace}.svc.{DOMAIN}"

    def _publishes(self, place: Place) -> bool:
        """Return whether the pod's headless Service publishes a DNS record for it."""
        for each in self.objects:
            if each["kind"] == "Service" and each["metadata"]["name"] == place.container.pod.subdomain:
                return place.ready or bool(each["spec"].get("publishNotReadyAddresses"))
        return False

    def _names(self) -> dict[str, list[str]]:
        suffix = f"{self._namespace}.svc.{DOMAIN}"
        names = {address: [f"{name}.{suffix}"] for name, address in self.services.items()}
        for name, place in self.places.items():
            if self._publishes(place):
                names[place.address] = [f"{name}.{self._domain_of(place.container.pod)}"]
        return names

    async def _proxy_later(self) -> None:
        await asyncio.sleep(PROXY_S)
        await self._proxy()

    async def _proxy(self) -> None:
        """Update the hosts file and Service rules of every pod. Updates are serialized so that the latest one wins."""
        async with self._proxying:
            await self._write_names_and_rules()

    async def _write_names_and_rules(self) -> None:
        names, rules = self._names(), self._rules()
        for name, place in list(self.places.items()):
            own = {place.address: [*names.get(place.address, []), name]}
            text = "127.0.0.1 localhost\n" + "".join(f"{a} {' '.join(n)}\n" for a, n in (names | own).items())
            hosts = place.container.log.parent / "hosts"
            if hosts.read_text() != text:
                hosts.write_text(text)
        for number in [*(place.number for place in self.places.values()), *self._outside]:
            if self._proxied.get(number) != rules:
                self._proxied[number] = rules
                await _run(*self._network.prefix(number), "nft", "-f", "-", stdin=rules)

    def _rules(self) -> str:
        to, refused = [], []
        for each in self.objects:
            address = self.services.get(each["metadata"]["name"]) if each["kind"] == "Service" else None
            if address is None:
                continue
            selector: Mapping[str, str] = each["spec"]["selector"]
            ends = [
                place
                for place in self.places.values()
                if place.ready and not place.ending and selector.items() <= place.container.pod.labels.items()
            ]
            for port in each["spec"]["ports"]:
                match = f"ip daddr {address} tcp dport {port['port']}"
                if not ends:
                    refused.append(f"{match} reject with tcp reset")
                    continue
                targets = (f"{p.address} . {p.container.pod.ports[port['targetPort']]}" for p in ends)
                chosen = ", ".join(f"{number} : {target}" for number, target in enumerate(targets))
                to.append(f"{match} dnat ip to numgen random mod {len(ends)} map {{ {chosen} }}")
        return "\n".join(
            [
                "table ip services",
                "delete table ip services",
                "table ip services {",
                "chain to { type nat hook output priority -100; policy accept;",
                *to,
                "}",
                "chain refused { type filter hook output priority 0; policy accept;",
                *refused,
                "}",
                "}",
            ]
        )


def _get(address: str, probe: Probe) -> tuple[int, str]:
    """Send a probe request. Like the kubelet, do not verify the certificate."""
    if probe.scheme == "HTTPS":
        anyone = ssl._create_unverified_context()
        connection = http.client.HTTPSConnection(address, probe.port, timeout=probe.timeout_s, context=anyone)
    else:
        connection = http.client.HTTPConnection(address, probe.port, timeout=probe.timeout_s)
    try:
        connection.request("GET", probe.path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode(errors="replace")
    finally:
        connection.close()


async def _run(*command: str, stdin: str = "") -> None:
    done = await asyncio.to_thread(subprocess.run, command, input=stdin, capture_output=True, text=True, check=False)
    assert not done.returncode, f"{' '.join(command)}: {done.stderr}"
