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
from tests.e2e.kubernetes.pods import Object, Pod, Probe, pod_from_spec, pod_from_workload, service_links
from tests.e2e.kubernetes.runtime import ContainerProcess
from tests.robustness.chaos.network import Network

MAX_ADDRESSES = 28
"""Size of the address pool. Every pod start uses a new address."""
ENDPOINT_REMOVAL_DELAY_S = 1.0
"""Delay between the request to terminate a pod and its removal from the Service endpoints."""
TIMEOUT_S = 90.0
"""Upper bound for any wait. Exceeding it indicates a failure."""
DOMAIN = "cluster.local"
ADD_SERVICE_ROUTE = ("ip", "route", "add", "10.96.0.0/16", "dev", "eth0")
"""Route for cluster IPs. No interface has such an address; DNAT rewrites it before the packet leaves the namespace."""


@dataclass
class PodState:
    """A started pod and its probe state."""

    container: ContainerProcess
    namespace_index: int
    address: str
    probe_task: asyncio.Task[None] | None = None
    is_ready: bool = False
    is_terminating: bool = False


class FakeKubernetes:
    """An emulated cluster with a single Kubernetes namespace."""

    def __init__(self, root: Path, directory: Path, namespace: str = "ns") -> None:
        """Create a cluster that runs pods from the image mounted at ``root`` and writes only to ``directory``."""
        self.objects: Sequence[Object] = ()
        self.pods: dict[str, PodState] = {}
        self.restarts: list[str] = []
        """Pods that the kubelet would have restarted because they exited or failed a startup or liveness probe."""
        self._root, self._directory, self._namespace = root, directory, namespace
        self._volumes = directory / "volumes"
        self._volumes.mkdir(parents=True)
        self._network = Network(MAX_ADDRESSES)
        self._free_indexes = iter(range(MAX_ADDRESSES))
        self._run_ids = itertools.count()
        self._client_namespaces: list[int] = []
        """Indexes of the network namespaces in which clients run."""
        self._applied_rules: dict[int, str] = {}
        self._sync_lock = asyncio.Lock()

    async def __aenter__(self) -> Self:
        try:
            await asyncio.to_thread(self._network.create)
        except BaseException:
            self._network.remove()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            for name in list(self.pods):
                await self.kill(name)
        finally:
            await asyncio.to_thread(self._network.remove)

    # --- Rendered objects

    def get_workload(self, component: str) -> Object:
        (workload,) = (
            manifest
            for manifest in self.objects
            if manifest["kind"] in ("StatefulSet", "Deployment")
            and manifest["metadata"]["labels"]["app.kubernetes.io/component"] == component
        )
        return workload

    def pod_names(self, component: str) -> list[str]:
        """Return the names of the component's desired pods."""
        workload = self.get_workload(component)
        return [f"{workload['metadata']['name']}-{index}" for index in range(workload["spec"]["replicas"])]

    @property
    def cluster_ips(self) -> dict[str, str]:
        """The cluster IP of each Service that is not headless."""
        services = [
            manifest
            for manifest in self.objects
            if manifest["kind"] == "Service" and manifest["spec"].get("clusterIP") != "None"
        ]
        return {manifest["metadata"]["name"]: f"10.96.0.{10 + index}" for index, manifest in enumerate(services)}

    def volume_path(self, pod: str) -> Path:
        (template,) = self.get_workload("node")["spec"]["volumeClaimTemplates"]
        return self._volumes / f"{template['metadata']['name']}-{pod}"

    # --- Pod lifecycle

    async def start(self, component: str, *names: str) -> None:
        """Start pods in parallel, or each after its predecessor is ready, as the workload's policy specifies."""
        workload, env = self.get_workload(component), service_links(self.objects, self.cluster_ips)
        pods = [pod_from_workload(self.objects, workload, name, env) for name in names]
        if workload["kind"] == "StatefulSet" and workload["spec"].get("podManagementPolicy") != "Parallel":
            for pod in pods:
                await self.run(pod)
                await self.wait_ready(pod.name)
        else:
            await asyncio.gather(*map(self.run, pods))

    async def run(self, pod: Pod) -> PodState:
        index = next(self._free_indexes)
        address = self._network.hosts[index]
        await _run(*self._network.command_prefix(index), *ADD_SERVICE_ROUTE)
        directory = self._directory / f"run{next(self._run_ids)}-{pod.name}"
        prefix = self._network.command_prefix(index)
        hosts = self._dns_records() | {address: [f"{pod.name}.{self._pod_domain(pod)}", pod.name]}
        container = await runtime.start(pod, self._root, prefix, directory, self._volumes, hosts)
        state = self.pods[pod.name] = PodState(container, index, address)
        await self._sync_network()
        if pod.readiness is not None:
            state.probe_task = asyncio.create_task(self._run_probes(state), name=f"kubelet of {pod.name}")
        return state

    async def add_client_namespace(self) -> Sequence[str]:
        """Create a client network namespace that can reach cluster IPs, and return the command prefix to enter it."""
        index = next(self._free_indexes)
        await _run(*self._network.command_prefix(index), *ADD_SERVICE_ROUTE)
        self._client_namespaces.append(index)
        await self._sync_network()
        return self._network.command_prefix(index)

    async def run_test(self, template: Object) -> tuple[int, str]:
        """Run a pod to completion, as ``helm test`` does, and return its exit code and output."""
        pod = pod_from_spec(self.objects, template["spec"], template["metadata"]["name"], {}, {})
        state = await self.run(pod)
        async with asyncio.timeout(TIMEOUT_S):
            code = await state.container.wait()
        del self.pods[pod.name]
        return code, state.container.log.read_text()

    async def stop(self, name: str) -> None:
        """Terminate a pod and assert that it exits with code 0 within its grace period."""
        state = self.pods[name]
        state.is_terminating = True
        sync_task = asyncio.create_task(self._sync_network_after_delay())
        code = await state.container.stop()
        assert code == 0, f"{name} exited with code {code}: {self.read_log(name)}"
        await sync_task
        await self._remove_pod(name)

    async def kill(self, name: str) -> None:
        """Kill a pod, as if its machine had failed."""
        self.pods[name].is_terminating = True
        await self.pods[name].container.kill()
        await self._remove_pod(name)

    async def _remove_pod(self, name: str) -> None:
        state = self.pods.pop(name)
        if state.probe_task is not None:
            state.probe_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await state.probe_task  # Propagate any error from the probe task.
        await self._sync_network()

    async def rolling_restart(self, component: str) -> None:
        """Replace all pods of a component, one at a time.

        As in a StatefulSet, the highest ordinal goes first, and each new pod must be ready for ``minReadySeconds``. For
        a Deployment with a surge of one, the new pod starts before the old one is terminated.
        """
        spec = self.get_workload(component)["spec"]
        surge = spec.get("strategy", {}).get("rollingUpdate", {}).get("maxSurge", 0)
        for index, name in reversed(list(enumerate(self.pod_names(component)))):
            if surge:
                await self.start(component, f"new-{index}")
                await self.wait_ready(f"new-{index}")
                await self.stop(name)
                state = self.pods[name] = self.pods.pop(f"new-{index}")
                state.container.pod = replace(state.container.pod, name=name)
            else:
                await self.stop(name)
                await self.start(component, name)
                await self.wait_ready(name)
            await asyncio.sleep(spec.get("minReadySeconds", 0))

    # --- Status and probes

    async def wait_ready(self, *names: str) -> None:
        await self.wait_until(lambda: all(self.pods[name].is_ready for name in names), f"{', '.join(names)} ready")

    async def wait_until(self, predicate: Callable[[], bool], description: str) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not predicate():  # noqa: ASYNC110  # Other processes set no event.
                    await asyncio.sleep(0.05)
        except TimeoutError:
            logs = "\n".join(f"--- {name}\n{self.read_log(name)}" for name in self.pods)
            raise AssertionError(f"timed out after {TIMEOUT_S:g} s waiting for: {description}\n{logs}") from None

    def read_log(self, name: str) -> str:
        return self.pods[name].container.log.read_text(errors="replace")[-3_000:]

    async def execute(self, name: str, *command: str) -> str:
        """Run a command like ``kubectl exec``, assert that it succeeds, and return its output."""
        code, output = await self.pods[name].container.execute(*command)
        assert code == 0, f"{' '.join(command)} in {name}: {output}"
        return output

    async def probe(self, name: str, path: str) -> tuple[int, str]:
        """Send a GET request to the pod's ops listener and return the status and body."""
        state = self.pods[name]
        assert state.container.pod.liveness is not None
        return await asyncio.to_thread(_send_probe, state.address, replace(state.container.pod.liveness, path=path))

    async def _run_probes(self, state: PodState) -> None:
        """Emulate the kubelet: run the startup probe, then the readiness and liveness probes."""
        pod = state.container.pod
        assert pod.startup is not None
        assert pod.readiness is not None
        assert pod.liveness is not None
        # Poll more often than Kubernetes does.
        for _ in range(int(pod.startup.failure_threshold * pod.startup.period_s / 0.25)):
            if state.is_terminating or await self._probe_succeeds(state, pod.startup):
                break
            await asyncio.sleep(0.25)
        else:
            self.restarts.append(f"{pod.name} did not start")
        await asyncio.gather(
            self._run_readiness_probe(state, pod.readiness), self._run_liveness_probe(state, pod.liveness)
        )

    async def _run_readiness_probe(self, state: PodState, probe: Probe) -> None:
        failures = 0
        while not state.is_terminating:
            succeeded = await self._probe_succeeds(state, probe)
            failures = 0 if succeeded else failures + 1
            if (
                succeeded != state.is_ready
                and (succeeded or failures >= probe.failure_threshold)
                and not state.is_terminating
            ):
                state.is_ready = succeeded
                await self._sync_network()
            # Poll more often than Kubernetes does, to shorten the test.
            await asyncio.sleep(min(0.5, probe.period_s))

    async def _run_liveness_probe(self, state: PodState, probe: Probe) -> None:
        while not state.is_terminating:
            if not await self._probe_succeeds(state, probe) and not state.is_terminating:
                self.restarts.append(f"{state.container.pod.name}: liveness failed")
            await asyncio.sleep(min(1.0, probe.period_s))

    async def _probe_succeeds(self, state: PodState, probe: Probe) -> bool:
        if not state.container.is_running and not state.is_terminating:
            state.is_terminating = True
            self.restarts.append(f"{state.container.pod.name} exited: {self.read_log(state.container.pod.name)}")
        with contextlib.suppress(OSError, http.client.HTTPException):
            status, _ = await asyncio.to_thread(_send_probe, state.address, probe)
            return 200 <= status < 400
        return False

    # --- DNS and Services

    def _pod_domain(self, pod: Pod) -> str:
        """Return the pod's DNS domain. For a pod without a headless Service, this is a placeholder."""
        return f"{pod.subdomain}.{self._namespace}.svc.{DOMAIN}"

    def _has_dns_record(self, state: PodState) -> bool:
        """Return whether the pod's headless Service publishes a DNS record for it."""
        for manifest in self.objects:
            if manifest["kind"] == "Service" and manifest["metadata"]["name"] == state.container.pod.subdomain:
                return state.is_ready or bool(manifest["spec"].get("publishNotReadyAddresses"))
        return False

    def _dns_records(self) -> dict[str, list[str]]:
        suffix = f"{self._namespace}.svc.{DOMAIN}"
        names = {address: [f"{name}.{suffix}"] for name, address in self.cluster_ips.items()}
        for name, state in self.pods.items():
            if self._has_dns_record(state):
                names[state.address] = [f"{name}.{self._pod_domain(state.container.pod)}"]
        return names

    async def _sync_network_after_delay(self) -> None:
        await asyncio.sleep(ENDPOINT_REMOVAL_DELAY_S)
        await self._sync_network()

    async def _sync_network(self) -> None:
        """Update the hosts file and Service rules of every pod. Updates are serialized so that the latest one wins."""
        async with self._sync_lock:
            await self._write_hosts_and_rules()

    async def _write_hosts_and_rules(self) -> None:
        names, rules = self._dns_records(), self._render_nft_rules()
        for name, state in list(self.pods.items()):
            own_record = {state.address: [*names.get(state.address, []), name]}
            text = "127.0.0.1 localhost\n" + "".join(f"{a} {' '.join(n)}\n" for a, n in (names | own_record).items())
            hosts = state.container.log.parent / "hosts"
            if hosts.read_text() != text:
                hosts.write_text(text)
        for index in [*(state.namespace_index for state in self.pods.values()), *self._client_namespaces]:
            if self._applied_rules.get(index) != rules:
                self._applied_rules[index] = rules
                await _run(*self._network.command_prefix(index), "nft", "-f", "-", stdin=rules)

    def _render_nft_rules(self) -> str:
        dnat_rules, reject_rules = [], []
        for manifest in self.objects:
            address = self.cluster_ips.get(manifest["metadata"]["name"]) if manifest["kind"] == "Service" else None
            if address is None:
                continue
            selector: Mapping[str, str] = manifest["spec"]["selector"]
            endpoints = [
                state
                for state in self.pods.values()
                if state.is_ready
                and not state.is_terminating
                and selector.items() <= state.container.pod.labels.items()
            ]
            for port in manifest["spec"]["ports"]:
                match = f"ip daddr {address} tcp dport {port['port']}"
                if not endpoints:
                    reject_rules.append(f"{match} reject with tcp reset")
                    continue
                targets = (f"{p.address} . {p.container.pod.ports[port['targetPort']]}" for p in endpoints)
                target_map = ", ".join(f"{index} : {target}" for index, target in enumerate(targets))
                dnat_rules.append(f"{match} dnat ip to numgen random mod {len(endpoints)} map {{ {target_map} }}")
        return "\n".join(
            [
                "table ip services",
                "delete table ip services",
                "table ip services {",
                "chain to { type nat hook output priority -100; policy accept;",
                *dnat_rules,
                "}",
                "chain refused { type filter hook output priority 0; policy accept;",
                *reject_rules,
                "}",
                "}",
            ]
        )


def _send_probe(address: str, probe: Probe) -> tuple[int, str]:
    """Send a probe request. Like the kubelet, do not verify the certificate."""
    if probe.scheme == "HTTPS":
        context = ssl._create_unverified_context()
        connection = http.client.HTTPSConnection(address, probe.port, timeout=probe.timeout_s, context=context)
    else:
        connection = http.client.HTTPConnection(address, probe.port, timeout=probe.timeout_s)
    try:
        connection.request("GET", probe.path)
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")
    finally:
        connection.close()


async def _run(*command: str, stdin: str = "") -> None:
    result = await asyncio.to_thread(subprocess.run, command, input=stdin, capture_output=True, text=True, check=False)
    assert not result.returncode, f"{' '.join(command)}: {result.stderr}"
