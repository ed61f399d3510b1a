"""Deterministic fuzzing under pytest: every target runs on its corpus and on seeded mutations of it."""

import json
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from pathlib import Path
from struct import Struct

import jwt
import pytest

from durable_streams_cluster.api import validation
from durable_streams_cluster.auth import jwt_verifier, policy
from durable_streams_cluster.common.fairness import FairCapacity
from durable_streams_cluster.config import node, prefix_policies, sources
from durable_streams_cluster.features.yjs import merge
from durable_streams_cluster.http_api import caching, headers, paths, responses, sse
from durable_streams_cluster.http_server import connection
from durable_streams_cluster.http_server.connection import Connection
from durable_streams_cluster.storage import codecs, data_dir, identity, keys
from durable_streams_cluster.storage.rocksdb import wal_recovery
from durable_streams_cluster.streams import blocks, json_mode
from durable_streams_cluster.transport import rpc_codec
from durable_streams_proto import scopes
from tests.fuzz import engine, minimize
from tests.fuzz.engine import Target, escape, format_regression_test, mutations, unescape
from tests.fuzz.targets import TARGETS


def first_failure(target: Target, rounds: int = 1) -> str | None:
    """Return a test that reproduces the first failing input, or ``None``. ``rounds`` multiplies the input count."""
    for data in islice(mutations(target, seed=1), 1 + len(target.corpus()) + target.test_inputs * rounds):
        try:
            target.check(data)
        except Exception as error:  # Any exception is a failure to report.
            return format_regression_test(target, data, f"{type(error).__name__}: {error}")
    return None


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_target_passes(name: str) -> None:
    failure = first_failure(TARGETS[name])
    if failure is not None:
        pytest.fail(failure, pytrace=False)


def off_by_one(find_end: Callable[..., object]) -> Callable[..., object]:
    return lambda stored, count, steps: find_end(stored, count + (count == 2), steps)


def leaky(reserve: Callable[..., None]) -> Callable[..., None]:
    return lambda self, principal, size, held=0: reserve(self, principal, size + 1, held=held)


# Bugs that the targets must detect, as (target name, object to patch, attribute name, faulty replacement).
PLANTED_BUGS: list[tuple[str, object, str, object]] = [
    ("json", json_mode, "_SURROGATE", re.compile(rb"\\u[dD][89ab][0-9a-fA-F]{2}")),
    ("json", json_mode, "_check_utf8", lambda body: None),
    ("json_pieces", json_mode, "find_message_end", off_by_one(json_mode.find_message_end)),
    ("json_pieces", json_mode, "_NEXT_TOP_LEVEL", re.compile(rb"[^\[\]{},]*(?:(,)|([\[{])|([\]}])|\Z)")),
    ("updates", merge, "_fill_gaps", iter),
    ("paths", validation, "has_control_char", lambda text: "\0" in text),
    ("paths", paths, "_INVALID_ESCAPE", re.compile(rb"%$")),
    ("list", validation, "has_control_char", lambda text: False),
    (
        "token",
        jwt_verifier,
        "_verify_signature",
        lambda token, *_: jwt.decode(token, options={"verify_signature": False}),
    ),
    ("claims", jwt_verifier, "_check_validity_period", lambda claims, now_s: 1 << 40),
    ("scopes", scopes, "_decode_path", lambda text, path: path),
    ("policy", policy, "_parse_secret", lambda location, text: text.encode()),
    ("grpc", validation, "check_single_expiry", lambda *values: None),
    ("list", keys, "listing_range", lambda prefix, after: (b"L" + after.encode(), b"L" + prefix.encode() + b"\xff")),
    ("headers", headers, "_INTEGER", re.compile(rb"[0-9]+")),
    ("headers", validation, "EXPIRES_AT_LIMIT_MS", 2**62),
    ("append", headers, "stream_seq", lambda values, limits: values.get(b"stream-seq")),
    ("append", headers, "expected_tail", headers.if_match),
    ("create", headers, "MAX_TTL_S", 2**60),
    ("append", headers, "index", dict),
    ("caching", caching, "_interval", lambda wall_ms: (wall_ms - caching.CURSOR_EPOCH_MS) // 20_000),
    ("caching", caching, "matches", lambda sent, tag: sent is not None and (b"*" in sent or tag in sent)),
    ("sse", sse, "is_binary", lambda content_type: False),
    ("sse", sse, "control_event", lambda page, offset, cursor: b'event: control\ndata: {"a":1}\n\n'),
    ("blocks", blocks, "crc32", lambda data: 0),
    ("values", codecs, "record_times", lambda value: (0, 0)),
    ("checksums", codecs, "crc32", lambda data: 0),
    ("checksums", codecs, "entry_crc", lambda entry: entry.crc),
    ("keys", keys, "_RECORD", Struct("<cHIQcQ")),
    ("keys", keys, "_unpack", lambda layout, data, what: layout.unpack(data)),
    ("wal", wal_recovery, "_RECYCLABLE_TYPES", frozenset({5, 6, 7, 8})),
    ("seq_keys", wal_recovery, "SEQ_WINDOW", 63),
    ("synced_batch", wal_recovery, "_unpack", lambda content, at: int.from_bytes(content[at + 8 : at + 16], "big")),
    ("format", data_dir, "_parse_format", lambda text: json.loads(text)["format"]),
    ("identity", identity, "_decode", identity._decoder.decode),
    ("peer_rpc", rpc_codec, "parse_address", lambda text: None),
    ("peer_rpc", rpc_codec, "_validate_instance_id", lambda number: number),
    ("config", sources, "_is_string_or_int64", lambda value: True),
    ("config", node.Config, "_validate_listeners", lambda self, listeners, has_peer_tls: self),
    ("settings", prefix_policies, "_unmatchable_reason", lambda prefix: None),
    ("wire", connection, "MAX_PIPELINED", 1_000),
    ("wire", Connection, "check_timeouts", lambda self, now_ms: None),
    (
        "wire",
        Connection,
        "is_busy",
        property(lambda self: self.active_exchange is not None and not self.active_exchange.more_body),
    ),
    ("wire", FairCapacity, "reserve", leaky(FairCapacity.reserve)),
    ("splits", responses, "serialize_stored", lambda outcome: (204, b"")),
    ("ops", Connection, "_check_host", lambda self, version: self.transport.write(b"\r\n")),
]


@pytest.mark.parametrize(
    ("name", "owner", "attribute", "bug"),
    PLANTED_BUGS,
    ids=[f"{name}-{attribute}" for name, _, attribute, _ in PLANTED_BUGS],
)
@pytest.mark.slow
def test_target_detects_planted_bug(
    monkeypatch: pytest.MonkeyPatch, name: str, owner: object, attribute: str, bug: object
) -> None:
    monkeypatch.setattr(owner, attribute, bug)
    assert first_failure(TARGETS[name], rounds=5) is not None


def test_corpus_escaping_round_trips() -> None:
    for data in (bytes(range(256)), b"'\"\\", b'"', b"'", b"\\x00\r\n ", b""):
        line = escape(data)
        assert line.isascii()
        assert line.isprintable()
        assert unescape(line) == data


def test_mutations_are_deterministic() -> None:
    target = TARGETS["paths"]
    first, second, other = (list(islice(mutations(target, seed), 200)) for seed in (1, 1, 2))
    assert first == second != other
    assert all(len(data) <= target.max_len for data in first)


def test_minimization_keeps_inputs_that_add_coverage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "CORPUS", tmp_path)
    monkeypatch.setattr(minimize, "CORPUS", tmp_path)
    target = replace(TARGETS["paths"], seeds=(b"a",))
    input_dir = tmp_path / "inputs"
    input_dir.mkdir()
    for number, data in enumerate((b"%zz", b"%zy", b"a" * 400, b"b")):
        (input_dir / str(number)).write_bytes(data)
    assert minimize.update_corpus(target, input_dir) == 1
    assert target.corpus() == [b"a", b"%zy"]


@pytest.mark.slow
def test_campaign_prints_summary() -> None:
    command = [
        sys.executable,
        "-W",
        "error",
        "-m",
        "tests.fuzz",
        "--mutations",
        "--seed",
        "1",
        "--inputs",
        "300",
        "paths",
    ]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    first, _, row, total = result.stdout.splitlines()
    assert first == "seed 1; seeded mutations, no coverage"
    assert re.fullmatch(r"paths +300 .* 0", row)
    assert re.fullmatch(r"total +300 +\d+", total)
