"""Every route and RPC has a row in the access table, from which the access test and the abuse test take requests."""

import importlib
import pkgutil
from pathlib import Path

from durable_streams_proto import v1
from tests.cluster.server.access_harness import running_deployment
from tests.cluster.server.test_access_table import HTTP, RPCS

ADVICE = "add a row to tests/cluster/server/test_access_table.py, or remove one"


async def test_every_http_route_has_a_row(tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        for app in deployment.apps.values():
            assert set(app.route_names) == {name.split()[0] for name in HTTP}, ADVICE


def test_every_rpc_has_a_row() -> None:
    names = [module.name for module in pkgutil.iter_modules(v1.__path__) if module.name.endswith("_pb2")]
    files = [importlib.import_module(f"{v1.__name__}.{name}").DESCRIPTOR for name in names]
    services = [service for file in files for service in file.services_by_name.values()]
    methods = {f"{service.name}.{method.name}" for service in services for method in service.methods}
    assert methods == {name.split()[0] for name in RPCS}, ADVICE
