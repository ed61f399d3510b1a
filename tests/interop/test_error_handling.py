"""The column "Official clients" of the error reference, against the official clients themselves."""

import json
from pathlib import Path

import durable_streams as official
import httpx
import pytest

from tests.support import npm
from tools.docs.reference.errors import OFFICIAL_APIS, Error, all_errors, has_producer_seq, official_reaction

pytestmark = pytest.mark.integration

PROJECT = Path(__file__).parent / "all_clients"
JAVASCRIPT_CALLS = ("create", "append", "read", "streamDb", "aiSdk", "tanStack")


@pytest.fixture(scope="module")
def errors() -> list[Error]:
    return sorted(error for error in all_errors() if error.api in OFFICIAL_APIS)


def reaches_producer(error: Error) -> bool:
    """Return whether a producer's append can get the error. The producer interprets only 403 and 409."""
    if error.status == 403:
        return error.code == "producer_fenced"
    return error.status != 409 or has_producer_seq(error)


def describe_response(error: Error) -> dict[str, object]:
    """Return the error for the stub server, with the headers that the batch with sequence number 1 would get."""
    headers = {}
    if has_producer_seq(error):
        headers["producer-expected-seq"] = "0" if error.code == "sequence_gap" else "1"
        headers["producer-received-seq"] = "1"
    return {**error._asdict(), "headers": headers, "reachesProducer": reaches_producer(error)}


def expect_of_stream_clients(error: Error) -> dict[str, object]:
    reaction = official_reaction(error)
    failure = f"error {error.status}"
    expected: dict[str, object] = dict.fromkeys(JAVASCRIPT_CALLS, "ok" if reaction == "Retry" else failure)
    if reaches_producer(error):
        by_reaction = {"Fail as a gap": "SequenceGapError", "Reorder": "ok", "Stale epoch": "StaleEpochError"}
        expected["producer"] = by_reaction.get(reaction, failure)
        expected["autoClaim"] = "ok" if reaction == "Stale epoch" else expected["producer"]
    return expected


def expect_of_yjs_provider(error: Error) -> dict[str, object]:
    expected: dict[str, object] = {
        "open": {"hasError": error.status != 409, "connects": 1},  # After 409, the document exists.
        "load": {"hasError": official_reaction(error) != "Retry", "connects": 1},
    }
    if reaches_producer(error):
        expected["update"] = {"hasError": True, "connects": 1 if error.status == 401 else 2}
    return expected


def test_javascript_clients_react_as_documented(errors: list[Error]) -> None:
    responses = json.dumps([describe_response(error) for error in errors])
    output = npm.run_script(PROJECT / "errors.mjs", [responses], project=PROJECT)
    for error, observed in zip(errors, json.loads(output.splitlines()[-1]), strict=True):
        expect = expect_of_yjs_provider if error.api == "yjs" else expect_of_stream_clients
        assert observed == expect(error), error


def test_python_client_raises_without_retrying(errors: list[Error]) -> None:
    responses: list[httpx.Response] = []  # A retry finds this list empty.
    with httpx.Client(transport=httpx.MockTransport(lambda _request: responses.pop())) as client:
        stream = official.DurableStream("http://stub/s", client=client, content_type="text/plain")
        for error in errors:
            for call in (stream.create_stream, lambda: stream.append("a"), lambda: stream.stream(live=False)):
                responses.append(httpx.Response(error.status, json={"error": {"code": error.code, "message": ""}}))
                with pytest.raises(official.DurableStreamError) as raised:
                    call()
                assert raised.value.status == error.status
