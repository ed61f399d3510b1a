"""An OpenAI Agents SDK conversation in which each turn runs in a new process. The model is scripted: no API key needed.

pip install -e ".[openai-agents]"
python examples/agents_session.py 127.0.0.1:4438
"""

import asyncio
import sys

from agents import Agent, RunConfig, Runner
from agents.items import TResponseOutputItem
from agents.testing import ModelCall, ModelStep, ScriptedModel, assistant_message

from durable_streams_client import Client
from durable_streams_client.integrations.openai_agents import DurableStreamsSession

SESSION_ID = "ada"
PREFIX = "examples/agent-sessions"


def recall(call: ModelCall) -> list[TResponseOutputItem]:
    """Stand in for a model: answer with all messages of the user."""
    messages = [item["content"] for item in call.input if item.get("role") == "user"]
    return [assistant_message(f"Your messages: {' '.join(messages)}")]


async def run_turn(target: str, text: str) -> None:
    """Run one turn: `python examples/agents_session.py TARGET TEXT`."""
    agent = Agent(name="Assistant", model=ScriptedModel([ModelStep.respond(recall)]))  # Omit `model` to use OpenAI.
    async with Client(target) as client:
        session = DurableStreamsSession(SESSION_ID, client, prefix=PREFIX)
        result = await Runner.run(agent, text, session=session, run_config=RunConfig(tracing_disabled=True))
        print(result.final_output)


async def main(target: str) -> None:
    async with Client(target) as client:
        await DurableStreamsSession(SESSION_ID, client, prefix=PREFIX).clear_session()
    for text in ("I am Ada.", "Who am I?"):
        turn = await asyncio.create_subprocess_exec(sys.executable, __file__, target, text)
        assert await turn.wait() == 0


if __name__ == "__main__":
    cluster_target = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:4438"
    asyncio.run(run_turn(cluster_target, sys.argv[2]) if sys.argv[2:] else main(cluster_target))
