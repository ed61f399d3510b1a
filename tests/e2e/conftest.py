"""The fixtures that several modules of end-to-end tests share."""

import shutil
from pathlib import Path

import pytest

from tests.e2e import examples

NEXTJS_ADDITIONS = Path(__file__).with_name("nextjs_additions")


@pytest.fixture(scope="session")
def nextjs_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build ``examples/nextjs``, which also checks its types, and return its directory."""
    directory = examples.build_example("nextjs", tmp_path_factory.mktemp("examples"), NEXTJS_ADDITIONS)
    model_dir = directory.with_name("ai-chat")
    model_dir.mkdir()
    shutil.copy(examples.EXAMPLES / "ai-chat" / "model.py", model_dir)
    return directory
