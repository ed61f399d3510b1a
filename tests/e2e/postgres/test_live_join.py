"""A live join in Chromium equals PostgreSQL after every kind of interruption."""

import asyncio
import contextlib
import json
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from durable_streams_client import tokens
from durable_streams_client.errors import RetentionGoneError
from durable_streams_client.sync import Client
from tests.e2e.chromium import Reports, serve_pages
from tests.e2e.console.harness import SIGNING_KEY, write_auth_file
from tests.e2e.devtools import Tab, running_browser
from tests.e2e.postgres.pipeline import Pipeline
from tests.e2e.test_multiplexed import Network, running_proxy
from tests.support import npm
from tests.support.postgres import Database
from tests.support.server_process import LOOPBACK, running_server, wait_until

pytestmark = pytest.mark.nightly(part="browser")

STREAM = "org/acme/db"
TABLES = """
    CREATE TABLE lists (id int PRIMARY KEY, org text NOT NULL, name text NOT NULL);
    CREATE TABLE todos (id int PRIMARY KEY, org text NOT NULL, list_id int NOT NULL, title text NOT NULL)
"""
JOIN = """
    SELECT coalesce(string_agg(concat_ws(' ', todos.id, title, name), ',' ORDER BY todos.id), '')
    FROM todos JOIN lists ON list_id = lists.id WHERE todos.org = 'acme' AND lists.org = 'acme'
"""


@dataclass
class Page:
    """The tab of the tenant Acme."""

    tab: Tab
    network: Network
    database: Database

    async def expect_join(self) -> None:
        """Wait until the page shows the result of the join in PostgreSQL."""
        await self.tab.wait_until(f"document.body.textContent === {json.dumps(self.database.value(JOIN))}")

    @contextlib.asynccontextmanager
    async def offline(self) -> AsyncIterator[None]:
        self.network.is_down = True
        await self.tab.wait_until("page.connection.state === 'reconnecting'")
        yield
        self.network.is_down = False


def bundle_page() -> str:
    source = Path(__file__).with_name("live_join.mjs")
    command = [str(npm.packages() / "node_modules" / ".bin" / "esbuild"), source.name, "--bundle"]
    with npm.workspace(source) as folder:
        return subprocess.check_output(command, cwd=folder, env=npm.environment(), text=True, timeout=60)


async def test_live_join_equals_postgres_after_interruptions(database: Database, tmp_path: Path) -> None:
    database.execute(TABLES)
    network = Network()
    page_tokens: list[str] = []

    def mint_page_token() -> str:
        # The server accepts a token for another 10 seconds.
        page_tokens.append(tokens.mint(SIGNING_KEY, read=STREAM, ttl_s=2))
        return page_tokens[-1]

    async with contextlib.AsyncExitStack() as stack:
        node = stack.enter_context(running_server(auth_file=str(write_auth_file(tmp_path))))
        target = f"{LOOPBACK}:{node.ports['grpc']}"
        token = tokens.mint(SIGNING_KEY, all="*")
        client = stack.enter_context(Client(target, token=token))
        pipeline = stack.enter_context(contextlib.closing(Pipeline(database, client, target, tmp_path)))
        pipeline.configure(*({"name": name, "stream": "org/{org}/db"} for name in ("lists", "todos")))
        pipeline.launch(environment={"DURABLE_STREAMS_TOKEN": token})
        pipeline.catch_up()

        origin = stack.enter_context(serve_pages(Reports(), mint_page_token))
        proxy_url = stack.enter_context(running_proxy(node.url, network))
        browser = await stack.enter_async_context(running_browser(tmp_path))
        tab = await browser.open_tab(f"{origin}/postgres/live_join.html")
        await tab.wait_until("document.title === 'Live join' && document.body")
        await tab.evaluate(bundle_page())
        await tab.evaluate(f"openDatabase('{proxy_url}/v1/stream/', '{STREAM}')")
        page = Page(tab, network, database)

        await create_first_rows(page)
        await lose_offset(page, pipeline)
        await recreate_stream(page, pipeline)
        async with page.offline():
            database.execute("DELETE FROM todos WHERE id = 4; UPDATE lists SET name = 'expired' WHERE id = 1")
            headers = {"authorization": f"Bearer {page_tokens[-1]}"}
            with httpx.Client(headers=headers) as http:
                wait_until(lambda: http.head(node.stream(STREAM)).status_code == 401, "the token is still valid")
        await page.expect_join()
        await write_to_other_tenant(page, pipeline)
        assert await tab.evaluate("[page.statuses.at(-1), page.statuses.includes('error')]") == ["ready", False]

        await tab.evaluate("page.isLoggedOut = true")
        await tab.wait_until("page.errors.length > 0")
        assert await tab.evaluate("[page.statuses.at(-1), page.errors]") == ["error", [401]]


async def create_first_rows(page: Page) -> None:
    page.database.execute("""
        INSERT INTO lists VALUES (1, 'acme', 'home'), (2, 'acme', 'work');
        INSERT INTO todos SELECT id, 'acme', 1 + id % 2, 'first' FROM generate_series(1, 20) AS id
    """)
    await page.expect_join()


async def lose_offset(page: Page, pipeline: Pipeline) -> None:
    """Remove a deletion that the page has not seen. Compaction does the same, but only after a day."""
    stream = pipeline.client.stream(STREAM)
    async with page.offline():
        page_offset = stream.head().offset
        page.database.execute("DELETE FROM todos WHERE id = 1")
        pipeline.catch_up()
        after_deletion = stream.head().offset
        page.database.execute("UPDATE todos SET title = 'second'; UPDATE lists SET name = upper(name)")
        pipeline.catch_up()
        stream.trim(before=after_deletion)
        with pytest.raises(RetentionGoneError):
            stream.read(page_offset)
    await page.expect_join()


async def recreate_stream(page: Page, pipeline: Pipeline) -> None:
    async with page.offline():
        pipeline.client.stream(STREAM).delete()
        page.database.execute("DELETE FROM todos WHERE id = 2")
        pipeline.catch_up()
    await page.expect_join()

    pipeline.client.stream(STREAM).delete()
    page.database.execute("UPDATE todos SET org = 'globex' WHERE id = 3")
    await page.expect_join()


async def write_to_other_tenant(page: Page, pipeline: Pipeline) -> None:
    page.database.execute("INSERT INTO todos SELECT id, 'globex', 1, 'bulk' FROM generate_series(101, 100100) AS id")
    page.database.execute("UPDATE todos SET title = 'last', list_id = 1 WHERE id = 5")
    await asyncio.to_thread(pipeline.catch_up)
    await page.expect_join()
