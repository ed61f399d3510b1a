"""A blocking worker that streams a LangGraph graph into a job, and prints its progress.

Arguments: the target, a token, the stream's path, and the number of tokens after which the model falls silent.
"""

import asyncio
import sys
from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk
from langgraph.graph import START, MessagesState, StateGraph

from durable_streams_client import DurableStreamError
from durable_streams_client.integrations.langgraph import DurableStreamsSaver
from durable_streams_client.sync import Client


class SlowModel(BaseChatModel):  # type: ignore[misc]
    """A model that streams the digits. After ``silent_after`` of them, it waits until it is cancelled."""

    silent_after: int
    _llm_type = "slow"

    def _generate(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError

    async def _astream(self, *_: Any, **__: Any) -> AsyncIterator[Any]:
        try:
            for digit in range(10):
                if digit == self.silent_after:
                    await asyncio.Event().wait()
                yield ChatGenerationChunk(message=AIMessageChunk(str(digit)))
                await asyncio.sleep(0.05)
        except asyncio.CancelledError:
            print("model cancelled", flush=True)
            raise


def main(target: str, token: str, path: str, silent_after: str) -> None:
    async def answer(state: Any) -> dict[str, Any]:
        return {"messages": [await SlowModel(silent_after=int(silent_after)).ainvoke(state["messages"])]}

    builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    with Client(target, token=token) as client:
        graph = builder.compile(checkpointer=DurableStreamsSaver(client))
        try:
            with client.stream(path).attempt(lease_s=3) as attempt:
                config = {"configurable": {"thread_id": uuid4().hex}}
                for chunk, _ in attempt.iterate(graph.astream({"messages": ["count"]}, config, stream_mode="messages")):
                    attempt.append(chunk.content)
        except DurableStreamError as error:
            print(type(error).__name__)


if __name__ == "__main__":
    main(*sys.argv[1:])
