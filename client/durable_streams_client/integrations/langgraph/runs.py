"""The boundaries of a graph's run, which LangGraph's checkpointer interface does not report."""

import inspect
from collections.abc import Callable
from typing import Any

from langchain_core.callbacks import AsyncParentRunManager, BaseCallbackHandler, ParentRunManager
from langchain_core.runnables import RunnableConfig


class _EndHandler(BaseCallbackHandler):  # type: ignore[misc]
    run_inline = True

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def on_chain_end(self, *_args: Any, **_kwargs: Any) -> None:
        self._callback()

    def on_chain_error(self, *_args: Any, **_kwargs: Any) -> None:
        self._callback()


def is_from_run(config: RunnableConfig) -> bool:
    """Return whether a running graph has passed this config. Only a run adds LangGraph's internal keys to it."""
    return any(key.startswith("__pregel_") for key in config["configurable"])


def call_when_run_ends(callback: Callable[[], None]) -> bool:
    """Arrange a call for when the calling run returns, fails or is cancelled. Return False if there is no such run.

    A run reports its end only to its callback manager, and does not pass that to the checkpointer. The manager is
    therefore taken from the call stack.
    """
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("langgraph."):
            for value in frame.f_locals.values():
                if isinstance(value, ParentRunManager | AsyncParentRunManager):
                    value.handlers = [*value.handlers, _EndHandler(callback)]
                    return True
        frame = frame.f_back
    return False
