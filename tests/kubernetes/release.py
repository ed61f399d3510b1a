"""The Helm release under test, and the checks of what its producers wrote."""

import contextlib
import itertools
import json
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from durable_streams_proto.slots import SlotMap
from tests.helm.rendering import CHART
from tests.helm.workloads import merge
from tests.kubernetes import guide
from tests.kubernetes.cluster import TIMEOUT_S, Kubernetes

NAME = "streams-durable-streams"
GATEWAY_HOST = f"{NAME}-gateway.streams.svc.cluster.local"
NODES_HOST = f"{NAME}.streams.svc.cluster.local"


def shard_name(shard: int) -> str:
    """Return the name of a shard's StatefulSet."""
    return f"{NAME}-s{shard}" if shard else NAME


class Release:
    """The Helm release, operated with the guide's commands and values.

    Attributes:
        acknowledged: The number of acknowledged appends of every stream that a producer has written.
        unused_commands: The guide's shell blocks that have not run yet, as (heading, index).
    """

    def __init__(self, kubernetes: Kubernetes) -> None:
        self.kubernetes = kubernetes
        self.acknowledged: dict[str, int] = {}
        self.commands = guide.COMMANDS
        self.unused_commands = {(heading, i) for heading, blocks in self.commands.items() for i in range(len(blocks))}
        self._values: dict[str, Any] = {}
        (kubernetes.directory / "helm").symlink_to(CHART.parent)

    @property
    def shards(self) -> range:
        return range(self._values.get("shards", 1))

    @property
    def gateway_url(self) -> str:
        return f"https://{GATEWAY_HOST}:80" if self._values["gateway"].get("tls") else f"http://{GATEWAY_HOST}"

    @property
    def gateway_targets(self) -> list[str]:
        return [self.gateway_url, *([f"{GATEWAY_HOST}:4538"] if self._values["gateway"].get("grpc") else [])]

    def path_on(self, shard: int, prefix: str) -> str:
        """Return the first of ``prefix/0``, ``prefix/1``, ... that belongs to ``shard``."""
        slots = SlotMap.even(len(self.shards))
        return next(path for number in itertools.count() if slots.shard_of(path := f"{prefix}/{number}") == shard)

    def run(self, heading: str, index: int = 0, *, shard: int = 0) -> str:
        """Run a shell block of the guide, with the names of ``shard``, and return its output."""
        self.unused_commands.discard((heading, index))
        script = self.commands[heading][index]
        if len(self.shards) > 1:
            script = script.replace(f"data-{NAME}", f"data-x{len(self.shards)}-{NAME}")
        return self.kubernetes.run(script.replace(NAME, shard_name(shard)))

    def set_values(self, values: Mapping[str, Any]) -> None:
        """Merge values into ``values.yaml``."""
        self._values = merge(self._values, values)
        (self.kubernetes.directory / "values.yaml").write_text(yaml.safe_dump(self._values))

    def set_documented_values(self, heading: str) -> None:
        """Merge the first YAML block of a section into ``values.yaml``."""
        self.set_values(yaml.safe_load(guide.VALUES[heading][0]))

    def apply(self) -> None:
        """Apply ``values.yaml`` and wait for the rollout."""
        self.run("Upgrade or change settings")

    def pods(self, component: str) -> dict[str, dict[str, Any]]:
        pods = self.kubernetes.get(f"pods -n streams -l app.kubernetes.io/component={component}")
        return {pod["metadata"]["name"]: pod for pod in pods}

    def volumes(self) -> set[str]:
        """Return the names of the volumes that are bound to the nodes' claims."""
        claims = self.kubernetes.get("pvc -n streams -l app.kubernetes.io/component=node")
        return {claim["spec"]["volumeName"] for claim in claims}

    def admin(self, command: str, shard: int) -> str:
        """Run an ``admin`` command for one shard and return its output."""
        flag = f"--shard {shard}" if len(self.shards) > 1 else ""
        return self.kubernetes.run(f"kubectl -n streams exec {NAME}-0 -- durable-streams admin {command} {flag}")

    def status(self, shard: int) -> dict[str, Any]:
        status: dict[str, Any] = json.loads(self.admin("status -o json", shard))
        return status

    def voters(self, shard: int) -> dict[str, str]:
        """Return the instance ID of each voter of a shard, by node name."""
        return {member["node"]: member["instance_id"] for member in self.status(shard)["members"] if member["voter"]}

    def check_voters(self, count: int) -> None:
        """Assert that the voters of each shard are its first ``count`` pods."""
        for shard in self.shards:
            assert self.voters(shard).keys() == {f"{shard_name(shard)}-{ordinal}" for ordinal in range(count)}

    def http_status(self, url: str, token: str = "", method: str = "GET") -> int:
        """Return the status of a request without a body."""
        header = f"--header 'Authorization: Bearer {token}'" if token else ""
        curl = "curl --silent --insecure --output /dev/null --write-out '%{http_code}'"
        return int(self.kubernetes.run(f"{curl} --request {method} {header} {url}"))

    @contextlib.contextmanager
    def under_load(
        self, name: str, *, may_fail: bool, targets: Sequence[str] = (), shards: Sequence[int] = ()
    ) -> Iterator[None]:
        """Run producers and a live reader during the block, then check what was stored and received.

        Args:
            name: The prefix of the streams.
            may_fail: Whether an HTTP request may fail, if its retry succeeds.
            targets: Each target gets one producer per shard. Defaults to every protocol of the gateways and the nodes.
            shards: The shards to write to. Defaults to all. If there are several, streams are forked across them.
        """
        targets = targets or [*self.gateway_targets, f"https://{NODES_HOST}:4437", f"{NODES_HOST}:4438"]
        shards = shards or self.shards
        streams = {
            self.path_on(shard, f"{name}/{number}"): target for number, target in enumerate(targets) for shard in shards
        }
        tailed = self.path_on(shards[-1], f"{name}/0")
        received = self.kubernetes.directory / f"{name}.txt"
        arguments = (str(Path(__file__).with_name("load.py")), str(len(shards)), *map("=".join, streams.items()))
        load = self.kubernetes.spawn(sys.executable, *arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert load.stdout is not None
        assert load.stdout.readline() == "ready\n", "the producers did not start"
        with received.open("w") as output:
            tail = ("read", tailed, "--live", "--target", self.gateway_url, "--timeout", "5m")
            reader = self.kubernetes.spawn("durable-streams", *tail, stdout=output)
        yield
        report = json.loads(load.communicate(timeout=TIMEOUT_S)[0])
        counts = {stream: report["acknowledged"][stream] for stream in streams}
        print(f"appends: {counts}, forks: {len(report['acknowledged']) - len(counts)}, failures: {report['failures']}")
        assert may_fail or not report["failures"]
        assert min(counts.values()) > 10
        self.acknowledged |= report["acknowledged"]
        self.check_streams(list(report["acknowledged"]))
        assert reader.wait(TIMEOUT_S) == 0
        _check_sequence("live reader", received.read_text(), self.acknowledged[tailed])

    def check_streams(self, streams: Sequence[str] = ()) -> None:
        """Assert that streams (by default all) hold each acknowledged append exactly once and in order."""
        dump = f"python {Path(__file__).with_name('dump.py')} {NODES_HOST}:4438"
        texts = json.loads(self.kubernetes.run(f"{dump} {' '.join(streams or self.acknowledged)}"))
        for stream in streams or self.acknowledged:
            _check_sequence(stream, texts[stream], self.acknowledged[stream])


def _check_sequence(source: str, text: str, count: int) -> None:
    numbers = [int(line) for line in text.split()]
    mismatch = next((index for index, number in enumerate(numbers) if index != number), None)
    assert (len(numbers), mismatch) == (count, None), f"{source}: wrong length, or a wrong number at this index"
