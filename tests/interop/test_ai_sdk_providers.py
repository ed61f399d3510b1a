"""Interrupted answers with the AI SDK's OpenAI and Anthropic packages. No live provider is called."""

import sys
from pathlib import Path

import pytest

from tests.support import npm

pytestmark = pytest.mark.integration

PROJECT = Path(__file__).parent / "ai_providers"


def test_chat_continues_after_every_interruption() -> None:
    arguments = [sys.executable, str(PROJECT / "build_prompts.py")]
    imports = [PROJECT / "providers.mjs"]
    print(npm.run_script(PROJECT / "interruptions.test.mjs", arguments, project=PROJECT, imports=imports))


def test_later_prompts_repeat_continued_answers() -> None:
    arguments = [sys.executable, str(PROJECT / "convert_conversations.py")]
    imports = [PROJECT / "providers.mjs"]
    print(npm.run_script(PROJECT / "continuations.test.mjs", arguments, project=PROJECT, imports=imports))
