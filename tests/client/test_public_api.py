"""The SDK's public surface: exports, signatures and reference documentation."""

import ast
import importlib
import inspect
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import durable_streams_client as sdk
from durable_streams_client import admin, ai, state, sync, testing, tokens, yjs
from durable_streams_client.admin.client import Checkpoint
from durable_streams_client.state import sync as state_sync
from durable_streams_client.state.rows import Watch
from durable_streams_client.subscriptions import webhooks

OPTIONAL_DEPENDENCIES = ("aiohttp", "httpx", "cryptography", "pycrdt", "pydantic", "msgspec", "starlette", "pytest")
PUBLIC_MODULES = (sdk, sync, webhooks, admin, ai, state, state_sync, yjs)
UNEXPORTED_RESULT_TYPES = (Checkpoint, Watch)
CONSTRUCTED_BY_USERS = (
    sdk.Client,
    sync.Client,
    sdk.FileOffsetStore,
    webhooks.WebhookReceiver,
    admin.Admin,
    ai.AiSdkChats,
    ai.DurableTransport,
    ai.ReadProxy,
    ai.TanStackChats,
    state.Collection,
    state.MaterializedState,
    state.StreamDB,
    state_sync.StreamDB,
    yjs.YjsDocument,
    yjs.YjsProvider,
)


def public_methods(cls: type) -> dict[str, Callable[..., Any]]:
    return {name: value for name, value in vars(cls).items() if inspect.isfunction(value) and not name.startswith("_")}


def public_functions() -> list[Callable[..., Any]]:
    exported = [getattr(module, name) for module in PUBLIC_MODULES for name in module.__all__]
    classes = [value for value in exported if inspect.isclass(value) and not issubclass(value, Exception)]
    return [
        *(value for value in exported if inspect.isfunction(value)),
        *(method for cls in (*classes, *UNEXPORTED_RESULT_TYPES) for method in public_methods(cls).values()),
        *(cls.__init__ for cls in CONSTRUCTED_BY_USERS),
        tokens.mint,
        tokens.signing_key,
        testing.running_node,
    ]


def parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    return [parameter for parameter in inspect.signature(function).parameters.values() if parameter.name != "self"]


def docstring_section(function: Callable[..., Any], title: str) -> dict[str, str]:
    """Return the ``name: description`` entries of a Google-style section."""
    section = re.search(rf"^{title}:\n((?:    .*\n)+)", f"{inspect.getdoc(function)}\n", re.MULTILINE)
    entries = re.findall(r"^    (\w[\w., ]*): (.*(?:\n        .*)*)", section[1] if section else "", re.MULTILINE)
    return dict(entries)


@pytest.mark.parametrize("function", public_functions(), ids=lambda value: f"{value.__module__}.{value.__qualname__}")
def test_public_function_is_typed_and_documented(function: Callable[..., Any]) -> None:
    docstring = inspect.getdoc(function)
    assert docstring
    arguments = docstring_section(function, "Args")
    assert list(arguments) == [parameter.name for parameter in parameters(function)]
    for parameter in parameters(function):
        assert parameter.kind is not parameter.VAR_KEYWORD
        assert parameter.annotation is not parameter.empty
        for suffix, unit in (("_s", "seconds"), ("_ms", "milliseconds")):
            if parameter.name.endswith(suffix):
                assert unit in arguments[parameter.name]
    if inspect.signature(function).return_annotation is not None:
        assert re.search(r"^(Returns|Yields):$", docstring, re.MULTILINE)
    if "timeout_s" in arguments and function.__qualname__ not in ("Admin.__init__", "JobQueue.drain", "Worker.drain"):
        assert docstring_section(function, "Raises"), "a request must document its errors"


def test_every_exception_is_exported() -> None:
    defined = {
        node.name
        for path in Path(sdk.__file__).parent.rglob("*.py")
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.ClassDef)
        and not node.name.startswith("_")
        and any(ast.unparse(base).endswith(("Error", "Exception")) for base in node.bases)
    }
    assert "OutcomeUnknownError" in defined
    # Callers never see these, because the chat backends, Postgres Sync, workers and the HTTP transport handle them.
    chat_errors = {"RequestError", "ForeignAnswerError", "ResponseEndedError", "UserLimitError"}
    postgres_errors = {"IncompleteChangeError", "SessionInterruptedError"}
    worker_errors = {"Interruption", "InvalidHandlerError"}  # The second is documented as a TypeError.
    assert defined - set(sdk.__all__) == chat_errors | postgres_errors | worker_errors | {"ExchangeError"}


@pytest.mark.integration
def test_top_package_imports_no_optional_dependency() -> None:
    script = f"import sys; sys.modules.update(dict.fromkeys({OPTIONAL_DEPENDENCIES})); from {sdk.__name__} import *"
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)


@pytest.mark.parametrize(
    ("module", "dependency", "extra"),
    [
        (ai, "httpx", "ai"),
        (ai, "starlette", "ai"),
        (state, "msgspec", "state"),
        (webhooks, "cryptography", "webhooks"),
        (webhooks, "httpx", "webhooks"),
        (yjs, "pycrdt", "yjs"),
    ],
)
def test_import_without_extra_names_pip_command(
    monkeypatch: pytest.MonkeyPatch, module: Any, dependency: str, extra: str
) -> None:
    monkeypatch.delitem(sys.modules, module.__name__)
    monkeypatch.setitem(sys.modules, dependency, None)
    with pytest.raises(ImportError, match=re.escape(f"pip install 'durable-streams-cluster[{extra}]'")):
        importlib.import_module(module.__name__)
