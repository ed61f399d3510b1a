"""A LangGraph graph that waits for approval, and then resumes from its checkpoint with a new client.

pip install -e ".[langgraph]" langgraph
python examples/langgraph_approval.py 127.0.0.1:4438
"""

import sys
from typing import Any, TypedDict
from uuid import uuid4

from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

from durable_streams_client.integrations.langgraph import DurableStreamsSaver
from durable_streams_client.sync import Client


class State(TypedDict, total=False):
    """The state that LangGraph saves after each step."""

    amount: int
    draft: str
    status: str


def draft(state: State) -> State:
    print("drafting")  # Printed once: the resumed run does not repeat this node.
    return {"draft": f"Refund of {state['amount']} EUR"}


def send(state: State) -> State:
    is_approved = interrupt(f"Send {state['draft']!r}?")
    return {"status": "sent" if is_approved else "rejected"}


def run(target: str, thread_id: str, request: object) -> Any:
    """Run the graph until it ends or waits. Calls share nothing but the cluster, so any process can make them."""
    builder = StateGraph(State).add_sequence([draft, send]).add_edge(START, "draft")
    with Client(target) as client:
        graph = builder.compile(checkpointer=DurableStreamsSaver(client, prefix="examples/langgraph/", ttl_s=3600))
        return graph.invoke(request, {"configurable": {"thread_id": thread_id}}, durability="sync")


def main(target: str) -> None:
    thread_id = uuid4().hex
    state = run(target, thread_id, {"amount": 20})
    print(f"waiting: {state['__interrupt__'][0].value}")
    state = run(target, thread_id, Command(resume=True))
    print(f"{state['status']}: {state['draft']}")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:4438")
