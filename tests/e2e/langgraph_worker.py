"""A graph for ``test_langgraph.py``: ``python -m tests.e2e.langgraph_worker TARGET start|resume STEPS``.

It counts to ``STEPS``, and then runs two nodes in parallel. With ``start``, one of them hangs until the process is
killed. Each node prints its name when it starts.
"""

import asyncio
import json
import operator
import sys
import threading
from typing import Annotated, TypedDict

from langgraph.graph import START, StateGraph

from durable_streams_client.integrations.langgraph import DurableStreamsSaver
from durable_streams_client.sync import Client


class State(TypedDict):
    log: Annotated[list[str], operator.add]


def main(target: str, mode: str, steps: int) -> None:
    def run(name: str) -> State:
        sys.stdout.write(f"{name}\n")
        sys.stdout.flush()
        if name == "slow" and mode == "start":
            threading.Event().wait()
        return {"log": [name]}

    builder = StateGraph(State).add_node("count", lambda state: run(str(len(state["log"]))))
    for name in ("fast", "slow", "end"):
        builder.add_node(name, lambda _, name=name: run(name))
    builder.add_edge(START, "count").add_edge(["fast", "slow"], "end")
    builder.add_conditional_edges("count", lambda state: "count" if len(state["log"]) < steps else ["fast", "slow"])
    config = {"configurable": {"thread_id": "job"}, "recursion_limit": 2 * steps}
    with Client(target) as client:
        graph = builder.compile(checkpointer=DurableStreamsSaver(client))
        if mode == "start":
            graph.invoke({"log": []}, config, durability="sync")
        else:
            state = asyncio.run(graph.ainvoke(None, config, durability="sync"))
            print(json.dumps(state["log"]))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
