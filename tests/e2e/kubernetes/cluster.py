"""Kubernetes in miniature: pods get addresses, probes decide what a Service reaches, and rollouts go one by one.

As in Kubernetes, a pod that is started again has another address: names follow it, and nobody is at the old one. What a
Service reaches is rewritten in each namespace a moment after it changed, as by kube-proxy.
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
"""One for each pod that is ever started."""
PROXY_S = 1.0
"""From a pod's end being asked for until no Service sends anything new there."""
LIMIT_S = 90.0
"""More than anything here takes; a wait for longer says that something is wrong."""
DOMAIN = "cluster.local"
ROUTE = ("ip", "route", "add", "10.96.0.0/16", "dev", "eth0")
"""Addresses of Services are nobody's: what goes there is sent on before it leaves."""


@dataclass
class Place:
    """A pod that was started, and what its probes said."""

    container: Running
    number: int
    address: str
    watching: asyncio.Task[None] | None = None
    ready: bool = False
    ending: bool = False


class Kubernetes:
    """One namespace of one cluster."""

    def __init__(self, root: Path, folder: Path, namespace: str = "ns") -> None:
        """``root``: files of the image; ``folder``: for everything that is written."""
        self.objects: Sequence[Object] = ()
        self.places: dict[str, Place] = {}
        self.restarts: list[str] = []
        """Pods that the kubelet would have started again: they ended by themselves, or liveness failed."""
        self._root, self._folder, self._namespace = root, folder, namespace
        self._volumes = folder / "volumes"
        self._volumes.mkdir(parents=True)
        self._network = Network(ADDRESSES)
        self._free = iter(range(ADDRESSES))
        self._runs = itertools.count()
        self._outside: list[int] = []
        """Namespaces of clients."""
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

    # ------------------------------------------------------------------------------------------------- what there is

    def workload(self, component: str) -> Object:
        (found,) = (
            each
            for each in self.objects
            if each["kind"] in ("StatefulSet", "Deployment")
            and each["metadata"]["labels"]["app.kubernetes.io/component"] == component
        )
        return found

    def names(self, component: str) -> list[str]:
        """Of the pods that there should be."""
        workload = self.workload(component)
        return [f"{workload['metadata']['name']}-{number}" for number in range(workload["spec"]["replicas"])]

    @property
    def services(self) -> dict[str, str]:
        """Address of each Service that has one."""
        named = [each for each in self.objects if each["kind"] == "Service" and each["spec"].get("clusterIP") != "None"]
        return {each["metadata"]["name"]: f"10.96.0.{10 + number}" for number, each in enumerate(named)}

    def claim(self, pod: str) -> Path:
        (template,) = self.workload("node")["spec"]["volumeClaimTemplates"]
        return self._volumes / f"{template['metadata']['name']}-{pod}"

    # ------------------------------------------------------------------------------------------------- starts and ends

    async def start(self, component: str, *names: str) -> None:
        """All at once, or one when the one before is ready, as the workload says."""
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
        """Words that run a client's program in a pod's place, where Services are reached by their addresses."""
        number = next(self._free)
        await _run(*self._network.prefix(number), *ROUTE)
        self._outside.append(number)
        await self._proxy()
        return self._network.prefix(number)

    async def run_test(self, template: Object) -> tuple[int, str]:
        """Run a pod to its end, as ``helm test`` does; its exit code and what it said."""
        pod = of_template(self.objects, template["spec"], template["metadata"]["name"], {}, {})
        place = await self.run(pod)
        async with asyncio.timeout(LIMIT_S):
            code = await place.container.ended()
        del self.places[pod.name]
        return code, place.container.log.read_text()

    async def stop(self, name: str) -> None:
        """End a pod within its grace period, with exit code 0."""
        place = self.places[name]
        place.ending = True
        rewriting = asyncio.create_task(self._proxy_later())
        code = await place.container.stop()
        assert code == 0, f"{name} ended with {code}: {self.log(name)}"
        await rewriting
        await self._forget(name)

    async def kill(self, name: str) -> None:
        """Lose a pod, and its machine."""
        self.places[name].ending = True
        await self.places[name].container.kill()
        await self._forget(name)

    async def _forget(self, name: str) -> None:
        place = self.places.pop(name)
        if place.watching is not None:
            place.watching.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await place.watching  # What went wrong with it is raised here.
        await self._proxy()

    async def rolling_restart(self, component: str) -> None:
        """As the StatefulSet's controller: the highest number first, the next when that was ready for a while.

        As the Deployment's, with a surge of one: the new pod first, then the old one ends.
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

    # ------------------------------------------------------------------------------------------------- what is seen

    async def ready(self, *names: str) -> None:
        await self.until(lambda: all(self.places[name].ready for name in names), f"{', '.join(names)} ready")

    async def until(self, holds: Callable[[], bool], what: str) -> None:
        try:
            async with asyncio.timeout(LIMIT_S):
                while not holds():  # noqa: ASYNC110  # of other processes nothing tells
                    await asyncio.sleep(0.05)
        except TimeoutError:
            logs = "\n".join(f"--- {name}\n{self.log(name)}" for name in self.places)
            raise AssertionError(f"not {what} after {LIMIT_S:g} s\n{logs}") from None

    def log(self, name: str) -> str:
        return self.places[name].container.log.read_text(errors="replace")[-3_000:]

    async def execute(self, name: str, *command: str) -> str:
        """``kubectl exec``; raises AssertionError unless it ends with 0."""
        code, said = await self.places[name].container.execute(*command)
        assert code == 0, f"{' '.join(command)} in {name}: {said}"
        return said

    async def probe(self, name: str, path: str) -> tuple[int, str]:
        """What the ops listener answers."""
        place = self.places[name]
        assert place.container.pod.liveness is not None
        return await asyncio.to_thread(_get, place.address, replace(place.container.pod.liveness, path=path))

    async def _watch(self, place: Place) -> None:
        """The kubelet: first the startup probe, then both others."""
        pod = place.container.pod
        assert pod.startup is not None
        assert pod.readiness is not None
        assert pod.liveness is not None
        for _ in range(int(pod.startup.failures * pod.startup.period_s / 0.25)):  # sooner than Kubernetes would look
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
            # Not as often as Kubernetes looks, but oftener: fewer seconds of a test are spent waiting.
            await asyncio.sleep(min(0.5, probe.period_s))

    async def _live(self, place: Place, probe: Probe) -> None:
        while not place.ending:
            if not await self._answers(place, probe) and not place.ending:
                self.restarts.append(f"{place.container.pod.name}: liveness failed")
            await asyncio.sleep(min(1.0, probe.period_s))

    async def _answers(self, place: Place, probe: Probe) -> bool:
        if not place.container.runs and not place.ending:
            place.ending = True
            self.restarts.append(f"{place.container.pod.name} ended by itself: {self.log(place.container.pod.name)}")
        with contextlib.suppress(OSError, http.client.HTTPException):
            status, _ = await asyncio.to_thread(_get, place.address, probe)
            return 200 <= status < 400
        return False

    # ------------------------------------------------------------------------------------------------- names, services

    def _domain_of(self, pod: Pod) -> str:
        """Where a pod is found, but for its name; of one of no Service, nowhere."""
        return f"{pod.subdomain}.{self._namespace}.svc.{DOMAIN}"

    def _publishes(self, place: Place) -> bool:
        """Whether the Service of a pod shows it by its name."""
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
        """Write who is where, and what Services reach, into each pod; one after the other, so that the newest stays."""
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
    """As the kubelet, which believes any certificate."""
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
