"""An MCP tool call that loses its connection halfway. The official client resumes it and misses no notification.

pip install -e ".[mcp]"
python examples/mcp_resume.py 127.0.0.1:4438
"""

import asyncio
import socket
import sys

import mcp
import uvicorn
from mcp.server.mcpserver import Context, MCPServer

from durable_streams_client import Client
from durable_streams_client.integrations.mcp import DurableStreamsEventStore

server = MCPServer("reports", log_level="WARNING")


async def write_report(pages: int, ctx: Context) -> str:
    """Write a report, and send a progress notification for each page."""
    for page in range(1, pages + 1):
        await ctx.report_progress(page, pages)
        if page == pages // 2:
            await ctx.close_sse_stream()  # A proxy timeout or a network failure has the same effect.
    return f"wrote {pages} pages"


async def print_progress(progress: float, total: float | None, message: str | None) -> None:
    print(f"page {progress:g}")


async def main(target: str) -> None:
    server.add_tool(write_report)
    async with Client(target) as client:
        store = DurableStreamsEventStore(client, prefix="examples/mcp")
        app = store.middleware(server.streamable_http_app(event_store=store, retry_interval=100))

        listener = socket.create_server(("127.0.0.1", 0))
        http_server = uvicorn.Server(uvicorn.Config(app, log_level="warning"))
        serving = asyncio.create_task(http_server.serve([listener]))

        # Protocol versions after 2025-11-25 cannot resume a response. "legacy" selects that version.
        async with mcp.Client(f"http://127.0.0.1:{listener.getsockname()[1]}/mcp", mode="legacy") as mcp_client:
            result = await mcp_client.call_tool("write_report", {"pages": 4}, progress_callback=print_progress)
            print(result.structured_content["result"])

        http_server.should_exit = True
        await serving


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:4438"))
