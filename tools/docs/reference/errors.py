"""The error code reference.

It finds the codes by searching the server for calls of the functions that build errors. A code that is not a constant
fails the generation, unless ``_COMPUTED_CODES`` accounts for it. The SDK's own decoders supply the exception classes.
``tests/interop/test_error_handling.py`` checks the column on the official clients by running them.
"""

import ast
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from durable_streams_client.transport.http import codec
from durable_streams_client.transport.http import subscriptions as sdk_subscriptions
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.features.proxy.signed_urls import SignatureStatus
from durable_streams_cluster.features.subscriptions import routes as subscription_routes
from durable_streams_cluster.features.yjs.responses import translate_code
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.openapi import streams
from tools.docs.reference.markdown import code, table
from tools.docs.reference.source import GenerationError, Module, describe, server_modules

_FUNCTIONS = ("problem", "proxy_error", "_serialize_rejection")
"""The functions that build an error response from a status and a code."""
_CODE_POSITIONS = {**dict.fromkeys(_FUNCTIONS, 1), "BadRequest": 2, "SubscriptionError": 0}

_COMPUTED_CODES: Mapping[tuple[str, str], Collection[str]] = {
    # These pass on a code that is found where it originates.
    ("http_api.responses", "error.code"): (),
    ("http_server.connection", "code"): (),
    ("features.proxy.errors", "error_code"): (),
    ("features.subscriptions.forwarding", "error.code"): (),
    ("features.subscriptions.servicer", "code"): (),
    # `blocks` runs this translation.
    ("features.yjs.responses", "code"): (),
    ("features.proxy.routes", "result.value"): [item.value for item in SignatureStatus if item.name != "VALID"],
    ("features.subscriptions.quota", "code"): ("INVALID_REQUEST", "TOO_MANY_SUBSCRIPTIONS"),
}
"""The codes that an expression adds to the reference, by module and expression."""

_BODY_ENCODERS = ("http_api.responses", "features.subscriptions.schemas", "http_api.openapi.document")
"""The only modules that may build the JSON body of an error, or its schema."""

OFFICIAL_APIS = ("streams", "listener", "yjs")
"""The APIs whose errors the official clients receive."""


class Error(NamedTuple):
    """An error response. ``api`` is ``streams``, ``listener`` or the name of a feature."""

    api: str
    code: str
    status: int


def blocks() -> dict[str, str]:
    """Return the generated blocks of ``errors.md``, one for each API."""
    statuses: defaultdict[str, defaultdict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
    for error in sorted(all_errors(), key=lambda error: (error.status, error)):
        statuses[error.api][error.code].append(error.status)
    return {api: _table(api, by_code) for api, by_code in statuses.items()}


def all_errors() -> set[Error]:
    """Return every error that the server can send. Raises GenerationError."""
    errors = {error for module in server_modules() for error in find_errors(module)}
    return errors | {_to_yjs(error) for error in errors if error.api == "streams"}


def official_reaction(error: Error) -> str:
    """Return what the official clients do with an error, in the terms that ``errors.md`` explains."""
    if error.status == 429 or error.status >= 500:
        return "Retry"
    if error.code == "producer_fenced":
        return "Stale epoch"
    if error.code == "sequence_gap":
        return "Reorder"
    return "Fail as a gap" if has_producer_seq(error) else "Fail"


def has_producer_seq(error: Error) -> bool:
    """Return whether the error has ``Producer-Expected-Seq`` if it rejects a producer's append."""
    (append,) = (operation for operation in streams.describe({}).operations if "stream.append" in operation.routes)
    return any(
        header.name == "Producer-Expected-Seq"
        for declared in append.errors
        if (declared.status, declared.code) == (error.status, error.code)
        for header in declared.headers
    )


def find_errors(module: Module) -> Iterator[Error]:
    """Yield the errors that originate in the module. Raises GenerationError."""
    module.require_direct_calls(_FUNCTIONS)
    for node in module.nodes if module.name not in _BODY_ENCODERS else ():
        if isinstance(node, ast.Dict) and any(
            isinstance(key, ast.Constant) and key.value == "code" for key in node.keys
        ):
            module.reject(node, "build error responses with http_api.responses.problem")
    for builder, call in module.calls(_CODE_POSITIONS):
        for error_code in _codes(module, builder, call):
            if builder == "BadRequest":
                yield Error("streams", error_code, responses.bad_request(BadRequest("", "", error_code)).status)
            elif builder == "SubscriptionError":
                yield Error("subscriptions", error_code, subscription_routes.error_status(error_code))
            elif isinstance(status := module.constant(call.args[0]), int):
                yield Error(_api(module), error_code, status)
            else:
                module.reject(call, "pass the status as a literal")


def _codes(module: Module, builder: str, call: ast.Call) -> Collection[str]:
    if any(isinstance(arg, ast.Starred) for arg in call.args):
        module.reject(call, "pass the arguments one by one")
    position = _CODE_POSITIONS[builder]
    keywords = [keyword.value for keyword in call.keywords if keyword.arg in ("code", "error_code", None)]
    if not (arguments := [*call.args[position : position + 1], *keywords]):
        return [BadRequest("", "").code]  # No other builder has a default.
    if isinstance(value := module.constant(arguments[0]), str):
        return [value]
    if (codes := _COMPUTED_CODES.get((module.name, ast.unparse(arguments[0])))) is None:
        module.reject(call, f"pass the code as a constant, or add it to _COMPUTED_CODES in {__name__}")
    return codes


def _api(module: Module) -> str:
    if module.name == "http_api.admin.routes":
        return "admin"
    package, _, rest = module.name.partition(".")
    return {"features": rest.partition(".")[0], "http_server": "listener"}.get(package, "streams")


def _to_yjs(error: Error) -> Error:
    return Error("yjs", translate_code(error.status, error.code), error.status)


def _table(api: str, statuses: Mapping[str, list[int]]) -> str:
    descriptions = describe(f"{api}-errors", statuses)
    has_sdk = api not in ("proxy", "admin")  # The SDK does not decode the HTTP errors of these APIs.
    rows = []
    for error_code, code_statuses in statuses.items():
        retry, meaning = descriptions[error_code]
        row = [code(error_code), ", ".join(map(str, code_statuses)), retry, meaning]
        errors = [Error(api, error_code, status) for status in code_statuses]
        if api in OFFICIAL_APIS:
            row.append(_describe_reactions(errors, retry))
        if has_sdk:
            names = {name for error in errors for name in _exception_names(error)}
            row.append(", ".join(map(code, sorted(names))))
        rows.append(row)
    columns = ["Code", "Status", "Retry", "Meaning"]
    if api in OFFICIAL_APIS:
        columns.append("Official clients")
    if has_sdk:
        columns.append("SDK exception")
    return table(columns, rows)


def _describe_reactions(errors: Sequence[Error], retry: str) -> str:
    """Return the cell for the errors of one code. Raises GenerationError if the clients would retry in vain."""
    reactions = {error.status: official_reaction(error) for error in errors}
    if retry == "No" and "Retry" in reactions.values():
        raise GenerationError(f"the official clients would retry {errors[0].code} forever; give it a 4xx status")
    if len(set(reactions.values())) == 1:
        return reactions[errors[0].status]
    return "; ".join(f"{status}: {reaction}" for status, reaction in reactions.items())


def _exception_names(error: Error) -> set[str]:
    response = codec.Response(error.status, {}, responses.problem(error.status, error.code, "").body)
    if error.api == "subscriptions":
        return {type(sdk_subscriptions._decode_error(response)).__name__}
    return {type(codec.decode_error(response, method, "", [])).__name__ for method in ("GET", "POST")}
