"""Conversion of rendered Kubernetes objects to pods: command, environment, mounts, probes and termination."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

Object = Mapping[str, Any]


@dataclass(frozen=True)
class Probe:
    """An HTTP GET probe against the pod's IP address."""

    scheme: str
    path: str
    port: int
    period_s: float
    timeout_s: float
    failure_threshold: int


@dataclass(frozen=True)
class Mount:
    """A volume mounted at ``path``: a ConfigMap or Secret (``files``), a persistent volume claim, or an emptyDir."""

    path: str
    files: Mapping[str, str] | None = None
    claim: str = ""
    read_only: bool = False


@dataclass(frozen=True)
class Pod:
    """A single-container pod, the only kind that the chart renders."""

    name: str
    image: str
    command: Sequence[str]
    env: Mapping[str, str]
    mounts: Sequence[Mount]
    labels: Mapping[str, str]
    ports: Mapping[str, int]
    user: int
    group: int
    grace_s: float
    startup: Probe | None = None
    liveness: Probe | None = None
    readiness: Probe | None = None
    pre_stop: Sequence[str] = field(default_factory=list)
    subdomain: str = "none"
    """The headless Service that gives the pod its DNS name."""
    fs_group: int | None = None
    """The group that may write to the pod's volumes (``fsGroup``)."""
    working_dir: str = "/"


def pod_from_workload(objects: Sequence[Object], workload: Object, name: str, extra_env: Mapping[str, str]) -> Pod:
    """Build a pod of a StatefulSet or Deployment. ``extra_env`` holds the Service links that Kubernetes injects."""
    claims = [claim["metadata"]["name"] for claim in workload["spec"].get("volumeClaimTemplates", ())]
    template = workload["spec"]["template"]
    pod = pod_from_spec(objects, template["spec"], name, template["metadata"]["labels"], extra_env, claims)
    return replace(pod, subdomain=workload["spec"].get("serviceName", "none"))


def pod_from_spec(
    objects: Sequence[Object],
    spec: Object,
    name: str,
    labels: Mapping[str, str],
    extra_env: Mapping[str, str],
    claims: Sequence[str] = (),
) -> Pod:
    """Build a pod from its spec. Fail on unsupported fields, which would otherwise go untested."""
    (container,) = spec["containers"]
    assert not spec.keys() - SUPPORTED_POD_FIELDS, spec.keys() - SUPPORTED_POD_FIELDS
    assert not container.keys() - SUPPORTED_CONTAINER_FIELDS, container.keys() - SUPPORTED_CONTAINER_FIELDS
    security = spec["securityContext"]
    assert security["runAsNonRoot"]
    assert container["securityContext"]["readOnlyRootFilesystem"]
    ports = {port["name"]: port["containerPort"] for port in container.get("ports", ())}
    env = dict(extra_env)
    for entry in container.get("env", ()):
        env[entry["name"]] = _expand(_resolve_variable(objects, entry, name), env)
    pre_stop = container.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command", [])
    return Pod(
        name=name,
        image=container["image"],
        command=[*container["command"], *(_expand(argument, env) for argument in container.get("args", ()))],
        env=env,
        mounts=[_build_mount(objects, spec, name, claims, entry) for entry in container.get("volumeMounts", ())],
        labels=labels,
        ports=ports,
        user=security["runAsUser"],
        group=security["runAsGroup"],
        grace_s=spec.get("terminationGracePeriodSeconds", 30),
        startup=_build_probe(container.get("startupProbe"), ports),
        liveness=_build_probe(container.get("livenessProbe"), ports),
        readiness=_build_probe(container.get("readinessProbe"), ports),
        pre_stop=pre_stop,
        fs_group=security["fsGroup"],
        working_dir=container.get("workingDir", "/"),
    )


SUPPORTED_POD_FIELDS = {
    *("containers", "volumes", "securityContext", "terminationGracePeriodSeconds", "serviceAccountName"),
    *("automountServiceAccountToken", "enableServiceLinks", "affinity", "topologySpreadConstraints", "restartPolicy"),
}
SUPPORTED_CONTAINER_FIELDS = {
    *("name", "image", "imagePullPolicy", "command", "args", "env", "ports", "volumeMounts", "resources"),
    *("securityContext", "workingDir", "startupProbe", "livenessProbe", "readinessProbe", "lifecycle"),
}


def _resolve_variable(objects: Iterable[Object], variable: Object, pod: str) -> str:
    if "value" in variable:
        return str(variable["value"])
    match variable["valueFrom"]:
        case {"fieldRef": {"fieldPath": "metadata.name"}}:
            return pod
        case {"configMapKeyRef": {"name": name, "key": key}}:
            return str(_get_data(objects, "ConfigMap", name)[key])
    raise AssertionError(f"unsupported environment variable source: {variable}")


def _expand(text: str, env: Mapping[str, str]) -> str:
    """Expand ``$(NAME)`` references to earlier variables. Unknown references are left unchanged."""
    return re.sub(r"\$\((\w+)\)", lambda reference: env.get(reference[1], reference[0]), text)


def _get_data(objects: Iterable[Object], kind: str, name: str) -> Mapping[str, str]:
    (manifest,) = (
        candidate for candidate in objects if candidate["kind"] == kind and candidate["metadata"]["name"] == name
    )
    data: Mapping[str, str] = manifest["stringData" if kind == "Secret" else "data"]
    return data


def _build_mount(objects: Iterable[Object], spec: Object, pod: str, claims: Sequence[str], mount: Object) -> Mount:
    path, name = mount["mountPath"], mount["name"]
    if name in claims:
        return Mount(path, claim=f"{name}-{pod}")
    (volume,) = (candidate for candidate in spec["volumes"] if candidate["name"] == name)
    if "configMap" in volume:
        return Mount(path, files=_get_data(objects, "ConfigMap", volume["configMap"]["name"]), read_only=True)
    if "secret" in volume:
        return Mount(path, files=_get_data(objects, "Secret", volume["secret"]["secretName"]), read_only=True)
    assert "emptyDir" in volume, volume
    return Mount(path)


def _build_probe(probe: Object | None, ports: Mapping[str, int]) -> Probe | None:
    if probe is None:
        return None
    get = probe["httpGet"]
    timing = (probe["periodSeconds"], probe["timeoutSeconds"], probe["failureThreshold"])
    return Probe(get.get("scheme", "HTTP"), get["path"], ports[get["port"]], *timing)


def service_links(objects: Iterable[Object], addresses: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that Kubernetes injects into every container unless ``enableServiceLinks`` is false."""
    env = {}
    for manifest in objects:
        if manifest["kind"] != "Service" or (address := addresses.get(manifest["metadata"]["name"])) is None:
            continue
        prefix = re.sub("[-.]", "_", manifest["metadata"]["name"]).upper()
        ports = manifest["spec"]["ports"]
        env |= {f"{prefix}_SERVICE_HOST": address, f"{prefix}_SERVICE_PORT": str(ports[0]["port"])}
        env[f"{prefix}_PORT"] = f"tcp://{address}:{ports[0]['port']}"
        for port in ports:
            env[f"{prefix}_SERVICE_PORT_{port['name'].upper()}"] = str(port["port"])
            stem = f"{prefix}_PORT_{port['port']}_TCP"
            env |= {stem: f"tcp://{address}:{port['port']}", f"{stem}_PROTO": "tcp"}
            env |= {f"{stem}_PORT": str(port["port"]), f"{stem}_ADDR": address}
    return env
