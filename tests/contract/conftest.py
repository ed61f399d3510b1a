"""One node with authentication, and one scripted backend per language. Each test has its own tenant."""

import contextlib
from collections.abc import Iterator

import pytest

from tests.contract.harness import EXPIRING_PREFIX, FRONTENDS, KEY, LANGUAGES, Backend, Page, running_backend
from tests.support.server_process import Server, running_server


@pytest.fixture(scope="package")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    auth_file = tmp_path_factory.mktemp("contract") / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    config_file = auth_file.with_name("streams.toml")
    config_file.write_text(f'[prefixes."tenants/{EXPIRING_PREFIX}"]\nttl = "1h"\n')
    with running_server(
        "--in-memory", f"--config={config_file}", auth_file=str(auth_file), max_append_bytes="1MiB"
    ) as server:
        yield server


@pytest.fixture(scope="package")
def backends(node: Server) -> Iterator[dict[str, Backend]]:
    with contextlib.ExitStack() as stack:
        yield {language: stack.enter_context(running_backend(language, node)) for language in LANGUAGES}


@pytest.fixture(params=LANGUAGES)
def backend(request: pytest.FixtureRequest, backends: dict[str, Backend]) -> Backend:
    return backends[request.param]


@pytest.fixture(params=FRONTENDS)
def frontend(request: pytest.FixtureRequest) -> str:
    """The frontend of ``page``. A module for one frontend overrides this fixture."""
    return str(request.param)


@pytest.fixture
def page(backend: Backend, frontend: str) -> Page:
    return Page(backend, frontend)
