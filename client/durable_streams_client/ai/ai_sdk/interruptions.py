"""The unfinished state of an answer of Vercel's AI SDK, and its removal from a prompt, without I/O.

An unfinished step contributes its text, its files and the application's tool calls, without the provider's IDs and
signatures. Its hosted tool calls and any reasoning that has those are omitted, because they are invalid without them.
A call of the application that has no result ends with an error.

Models that reason reject a call without its reasoning or signature. Plain reasoning before a call therefore stays. Most
providers check only the calls after the last user message, so a continuation adds one after such a call.
"""

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from durable_streams_client.ai.chats.chunks import Chunk

Message = dict[str, Any]
Part = dict[str, Any]

INTERRUPTED_TOOL_TEXT = "The tool call was interrupted."
_CONTINUE_TEXT = "Your answer was interrupted. Continue exactly where it ends, without repeating anything."
_CONTINUE_AFTER_CALL_TEXT = "Your answer was interrupted. Continue from the last tool result."
_MARKER_TYPE = "data-interrupted"
"""The type of the part that marks an interrupted step. The AI SDK's messages do not record the end of a step."""
_PENDING_TOOL_STATES = ("input-streaming", "input-available", "approval-requested", "approval-responded")
_PROVIDER_PART_TYPES = ("reasoning", "reasoning-file", "custom")
_PROVIDER_FIELDS = ("providerMetadata", "callProviderMetadata", "resultProviderMetadata")


def is_tool(part: Part) -> bool:
    """Return whether a part is a tool call. Only the type tells, because an application's parts can have any fields."""
    return bool(part["type"] == "dynamic-tool" or part["type"].startswith("tool-"))


def is_pending_tool(part: Part) -> bool:
    """Return whether a part is a tool call without any result."""
    return is_tool(part) and part.get("state") in _PENDING_TOOL_STATES


def is_unfinished_tool(part: Part) -> bool:
    """Return whether a part is a tool call without a final result."""
    return is_pending_tool(part) or (is_tool(part) and part.get("preliminary") is True)


class StepTracker:
    """An observer of an answer's chunks that knows whether an interruption would leave provider state unfinished."""

    def __init__(self) -> None:
        self._has_provider_state = False

    def observe(self, chunk: Chunk) -> None:
        """Follow the next chunk."""
        kind = str(chunk.get("type"))
        if kind.startswith("tool-output-"):  # A continuation starts with the results of calls whose step has finished.
            return
        if kind in ("start-step", "finish-step", "reset-step", _MARKER_TYPE):
            self._has_provider_state = False
        elif kind == "reasoning-start" or chunk.get("providerMetadata") is not None or chunk.get("providerExecuted"):
            self._has_provider_state = True

    def markers(self) -> list[Chunk]:
        """Return the chunk that marks the current step as interrupted, if it needs one."""
        return [{"type": _MARKER_TYPE, "data": {}}] if self._has_provider_state else []


def repair_messages(messages: list[Message]) -> list[Message]:
    """Return the messages without what providers reject. The calls of the last one may still wait for a result.

    A marker follows the calls of each step that has lost provider state. ``add_continuation_requests`` removes it.
    """
    repaired = []
    for message in messages:
        parts = message["parts"]
        if message["role"] == "assistant":
            if message is not messages[-1]:
                parts = [_end_unfinished_tool(part) for part in parts]
            parts = [_to_valid_error(part) for part in _repair_steps(parts)]
        if any(map(_has_content, parts)):
            repaired.append({**message, "parts": parts})
    return repaired


def add_continuation_requests(messages: list[Message]) -> list[Message]:
    """Add a user message wherever the model continues, or has continued, its own interrupted output.

    Some providers reject a prompt that ends with the assistant's output, or with a call that has lost its reasoning.
    Later prompts must repeat the added message, because Anthropic rejects any change before a signed thinking block.
    """
    prompt = [piece for message in messages for piece in _split_answer(message)]
    if messages and _needs_request(messages[-1]["parts"]):
        prompt.append(_create_request(messages[-1]))
    return [_remove_markers(message) for message in prompt]


def _remove_markers(message: Message) -> Message:
    return {**message, "parts": [part for part in message["parts"] if not _is_marker(part)]}


def _split_answer(message: Message) -> Iterator[Message]:
    """Yield the pieces of a message, with the requests between them. The last piece keeps the stored ID."""
    parts = message["parts"]
    start = 0
    for number, end in enumerate(_find_continuations(parts), start=1):
        piece = {**message, "id": f"{message['id']}-piece-{number}", "parts": parts[start:end]}
        yield piece
        yield _create_request(piece)
        start = end
    yield {**message, "parts": parts[start:]}


def _find_continuations(parts: list[Part]) -> Iterator[int]:
    """Yield the index of the first part of each continuation that has received a request and produced output."""
    step_start = 0
    for step, next_step in pairwise(_split_steps(parts)):
        # The empty step after an interruption receives any data that the continuation sends before its own first step.
        is_resumed = not any(map(_is_model_output, step)) and any(map(_is_nonblank_output, next_step))
        if is_resumed and _needs_request(parts[: step_start + 1]):
            yield step_start + 1
        step_start += len(step)


def _needs_request(parts: list[Part]) -> bool:
    """Return whether an answer was interrupted after the model's own output, or after a marked call."""
    # An empty step follows the end of an interrupted response. A prompt omits an answer without content.
    if parts[-1]["type"] != "step-start" or not any(map(_has_content, parts)):
        return False
    ending = _find_ending(parts)
    if ending is None:
        return False
    return not is_tool(ending) or bool(ending.get("providerExecuted"))


def _find_ending(parts: list[Part]) -> Part | None:
    """Return the model's last output, or the marker that follows it."""
    return next((part for part in reversed(parts) if _is_model_output(part) or _is_marker(part)), None)


def _create_request(answer: Message) -> Message:
    ending = _find_ending(answer["parts"])
    # The text for other output would tell the model not to repeat an interrupted call.
    text = _CONTINUE_AFTER_CALL_TEXT if ending and _is_marker(ending) else _CONTINUE_TEXT
    return {"id": f"{answer['id']}-continue", "role": "user", "parts": [{"type": "text", "text": text}]}


def _is_marker(part: Part) -> bool:
    return bool(part["type"] == _MARKER_TYPE)


def _is_nonblank_output(part: Part) -> bool:
    if part["type"] == "text":
        return bool(part["text"].strip())
    return _is_model_output(part)


def _is_model_output(part: Part) -> bool:
    return is_tool(part) or part["type"] in ("text", "file", *_PROVIDER_PART_TYPES)


def _end_unfinished_tool(part: Part) -> Part:
    if not is_unfinished_tool(part):
        return part
    partial_fields = ("input", "rawInput") if part["state"] == "input-streaming" else ("output", "preliminary")
    return {**_omit(part, *partial_fields), "state": "output-error", "errorText": INTERRUPTED_TOOL_TEXT}


def _repair_steps(parts: list[Part]) -> Iterator[Part]:
    # A hosted call can span steps, which refer to it. An empty step follows the end of an interrupted response.
    is_in_hosted_call = False
    for step in _split_steps(parts):
        if not any(map(_is_model_output, step)):
            is_in_hosted_call = False
        if any(_is_interrupted_tool(part) and part.get("providerExecuted") for part in step):
            is_in_hosted_call = True
        if is_in_hosted_call or any(map(_shows_interruption, step)):
            yield from _repair_step(step, has_provider_state=is_in_hosted_call or any(map(_is_marker, step)))
        else:
            yield from step


def _repair_step(step: list[Part], *, has_provider_state: bool) -> Iterator[Part]:
    """Yield what remains of an unfinished step."""
    last_call = max((index for index, part in enumerate(step) if is_tool(part) and _is_portable(part)), default=-1)
    for index, part in enumerate(step):
        # Reasoning that no call follows may be incomplete.
        if _is_portable(part) or (index < last_call and _is_plain_reasoning(part)):
            yield _omit(part, *_PROVIDER_FIELDS)
        if index == last_call and has_provider_state:
            yield {"type": _MARKER_TYPE, "data": {}}


def _is_plain_reasoning(part: Part) -> bool:
    """Return whether a part is reasoning without an ID or a signature, such as ``reasoning_content``."""
    return part["type"] == "reasoning" and not part.get("providerMetadata")


def _split_steps(parts: list[Part]) -> list[list[Part]]:
    steps: list[list[Part]] = [[]]
    for part in parts:
        if part["type"] == "step-start":
            steps.append([])
        steps[-1].append(part)
    return steps


def _shows_interruption(part: Part) -> bool:
    """Return whether a part proves that the provider's response was cut short."""
    if part["type"] in ("text", "reasoning"):
        return part.get("state") == "streaming"
    return _is_marker(part) or _lacks_input(part)


def _is_portable(part: Part) -> bool:
    """Return whether any provider accepts a part without its IDs and signatures."""
    if is_tool(part):
        return not part.get("providerExecuted") and not _lacks_input(part)
    if part["type"] == "text":
        return bool(part["text"].strip())
    return part["type"] not in (_MARKER_TYPE, *_PROVIDER_PART_TYPES)


def _is_interrupted_tool(part: Part) -> bool:
    return is_tool(part) and part.get("errorText") == INTERRUPTED_TOOL_TEXT


def _lacks_input(part: Part) -> bool:
    return _is_interrupted_tool(part) and "input" not in part


def _to_valid_error(part: Part) -> Part:
    """Give a failed call an input, and remove its approval. That may be unanswered, which is invalid in this state."""
    if not is_tool(part) or part["state"] != "output-error":
        return part
    return {"input": {}, **_omit(part, "approval")}


def _has_content(part: Part) -> bool:
    if part["type"] in ("text", "reasoning"):
        return bool(part["text"])
    return bool(part["type"] != "step-start")


def _omit(part: Part, *names: str) -> Part:
    return {name: value for name, value in part.items() if name not in names}
