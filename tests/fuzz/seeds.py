"""Hand-written seed inputs and dictionary tokens. Inputs that campaigns discovered are in ``corpus/``."""

from durable_streams_cluster.config.node import Config
from durable_streams_cluster.storage.rocksdb import wal_recovery
from durable_streams_proto.v1 import peer_pb2 as pb
from durable_streams_proto.v1 import streams_pb2 as streams
from tests.cluster.auth.factories import POLICY
from tests.cluster.storage.test_codecs import STORED as STORED_SAMPLES
from tests.fuzz import requests

HEADERS = (
    *(b"content-type:text/plain", b"content-type:application/json", b"content-type: Application/JSON; charset=utf-8"),
    *(b"stream-ttl:60", b"stream-expires-at:2030-01-01T00:00:00Z", b"stream-closed:true", b"stream-seq:a1"),
    *(b"producer-id:p", b"producer-epoch:1", b"producer-seq:0", b"stream-forked-from:/v1/stream/t"),
    *(b"stream-fork-offset:0000000000000001_0000000000000004", b"stream-fork-sub-offset:1", b"if-none-match:*"),
    *(b"last-event-id:0000000000000001_0000000000000004", b"last-event-id:0000000000000001_0000000000000004:closed"),
    *(b"if-match:0000000000000001_0000000000000004", b"if-match:*"),
    b"stream-expected-offset:0000000000000001_0000000000000004",
    *(b'stream-metadata:{"a": [1, "\xc3\xa9 \\""]}', b"if-match:1-0-f"),
    *(b"stream-lease:acquire", b"stream-lease:renew", b"stream-lease:release", b"stream-lease-duration:2.5"),
    *(b"stream-lease-final-message:[1]", b"stream-lease-final-message::eA==:"),
)
HEADER_LINES = tuple(b"\n" + header for header in HEADERS)
NUMBER_TOKENS = (
    b"9007199254740991",
    b"9007199254740992",
    b"315360000",
    b"-1",
    b"+1",
    b"0",
    b"00",
    b"1_0",
    b"\xb2",
    b"1e3",
)
OFFSET = b"0000000000000001_0000000000000004"
PATH_TOKENS = (
    *(b"%2F", b"%2f", b"..", b".", b"/", b"//", b"%2e", b"%2E%2e", b"%00", b"%7f", b"%C3%A9", b"%c3", b"%", b"%%41"),
    *(b"%25", b"__ds", b"__ds/", b"\xc3\xa9", b"\xff", b"/v1/stream/", requests.ROOT, b"?", b"#", b"%0d%0a", b"a" * 64),
)
"""Dictionary tokens for stream paths."""
TIMESTAMP_TOKENS = (
    *(b"2030-01-01T00:00:00Z", b"1970-01-01T00:00:00", b"9999-12-31T23:59:59", b"+00:00", b"-23:59", b"+24:00"),
    *(b".123456789", b".1", b"Z", b"z", b"t", b"0000", b"2000-02-29", b"1900-02-29", b"\xd9\xa3", b" ", b"-00:01"),
)
QUERY_TOKENS = (
    b"offset=",
    b"live=",
    b"cursor=",
    *(b"tail=", b"before=", b"limit=", b"since=", b"2025-06-15T15:06:40Z"),
    b"&",
    b"now",
    b"-1",
    b"long-poll",
    b"sse",
    b"%5F",
    b"+",
    b";",
    b"=",
    OFFSET,
)

VERSION_AND_HOST = b" HTTP/1.1\r\nHost: h\r\n"
"""The end of a request line, followed by the ``Host`` header."""
APPEND_HEAD = b"POST /v1/stream/t" + VERSION_AND_HOST + b"Content-Type: text/plain\r\n"
REQUESTS = (
    b"GET /v1/stream/t?offset=-1" + VERSION_AND_HOST + b"\r\n",
    b"GET /v1/stream/j?tail=2&limit=1" + VERSION_AND_HOST + b"\r\n",
    b"GET /v1/stream/j?offset=now&live=long-poll&cursor=1" + VERSION_AND_HOST + b"If-None-Match: *\r\n\r\n",
    b"GET /v1/stream/b?offset=-1&live=sse" + VERSION_AND_HOST + b"\r\n",
    b"HEAD /v1/stream/c" + VERSION_AND_HOST + b"\r\n",
    b"DELETE /v1/stream/f" + VERSION_AND_HOST + b"\r\n",
    b"OPTIONS /v1/stream/t" + VERSION_AND_HOST + b"Access-Control-Request-Headers: x, y\r\n\r\n",
    b"PATCH /v1/stream/t" + VERSION_AND_HOST + b"\r\n",
    b"GET /v1/stream/?prefix=&after=c&limit=2" + VERSION_AND_HOST + b"\r\n",
    APPEND_HEAD + b"If-Match: " + OFFSET + b"\r\nContent-Length: 1\r\n\r\na",
    b"GET / HTTP/1.0\r\n\r\n",
    b"GET http://h/v1/stream/t HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n",
    b"CONNECT h:1" + VERSION_AND_HOST + b"\r\n",
    APPEND_HEAD + b"Content-Length: 3\r\n\r\nabc",
    APPEND_HEAD + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2;x=y\r\nde\r\n0\r\nT: 1\r\n\r\n",
    APPEND_HEAD + b"Expect: 100-continue\r\nContent-Length: 2\r\n\r\nab",
    APPEND_HEAD + b"Connection: Upgrade, x\r\nUpgrade: h2c\r\nContent-Length: 3\r\n\r\nabc",
    APPEND_HEAD
    + b"Producer-Id: p\r\nProducer-Epoch: 0\r\nProducer-Seq: 0\r\nStream-Seq: 1\r\nContent-Length: 1\r\n\r\na",
    APPEND_HEAD + b"Stream-Closed: true\r\nContent-Length: 0\r\n\r\n",
    b"POST /v1/stream/j" + VERSION_AND_HOST + b"Content-Type: application/json\r\nContent-Length: 7\r\n\r\n[1,[2]]",
    b"PUT /v1/stream/n" + VERSION_AND_HOST + b"Stream-TTL: 1\r\nContent-Length: 0\r\n\r\n",
    b"PUT /v1/stream/n%2fo"
    + VERSION_AND_HOST
    + b"Content-Type: a/b\r\nStream-Expires-At: 2030-01-01T00:00:00Z\r\n\r\n",
    b"PUT /v1/stream/g" + VERSION_AND_HOST + b"Stream-Forked-From: /v1/stream/j\r\nStream-Fork-Sub-Offset: 1\r\n\r\n",
    b"POST /v1/stream/t" + VERSION_AND_HOST + b"Content-Type: text/plain\r\nContent-Length: 600\r\n\r\n" + b"x" * 600,
    b"GET /v1/stream/t" + VERSION_AND_HOST + b"X: " + b"y" * 1100 + b"\r\n\r\n",
    b"GET /v1/stream/" + b"t" * 300 + VERSION_AND_HOST + b"\r\n",
)


def _producer_append(epoch: int, seq: int, extra_headers: bytes = b"") -> bytes:
    producer_headers = b"Producer-Id: p\r\nProducer-Epoch: %d\r\nProducer-Seq: %d\r\n" % (epoch, seq)
    return APPEND_HEAD + producer_headers + extra_headers + b"Content-Length: 1\r\n\r\na"


POLL_CLOSED_STREAM = b"GET /v1/stream/c?offset=now&live=long-poll" + VERSION_AND_HOST + b"\r\n"
FORK_SOURCE = b"/v1/stream/j" + VERSION_AND_HOST + b"\r\n"
"""The target and headers of a request for a stream that has a fork, so that deleting it is a soft delete."""
PIPELINED_REQUESTS = (
    _producer_append(0, 0)
    + _producer_append(0, 1)
    + _producer_append(0, 0)
    + _producer_append(0, 5)
    + _producer_append(1, 1)
    + _producer_append(1, 0)
    + _producer_append(0, 2),
    _producer_append(0, 0)
    + _producer_append(0, 1, b"Stream-Closed: true\r\n") * 2
    + _producer_append(0, 2)
    + _producer_append(0, 1),
    APPEND_HEAD.replace(b"/t", b"/c") + b"Content-Length: 1\r\n\r\na" + POLL_CLOSED_STREAM * 6,
    b"DELETE "
    + FORK_SOURCE
    + b"GET "
    + FORK_SOURCE
    + b"PUT "
    + FORK_SOURCE
    + b"DELETE /v1/stream/f"
    + VERSION_AND_HOST
    + b"\r\nGET "
    + FORK_SOURCE,
    b"GET /v1/stream/b?offset=-1&live=sse HTTP/1.0\r\n\r\n",
    b"GET /v1/stream/t HTTP/1.0\r\nConnection: keep-alive\r\n\r\n" * 2,
    APPEND_HEAD
    + b"Stream-Seq: b\r\nContent-Length: 1\r\n\r\na"
    + APPEND_HEAD
    + b"Stream-Seq: a\r\nContent-Length: 1\r\n\r\na",
    b"".join(
        b"PUT /v1/stream/t" + VERSION_AND_HOST + kind + b"\r\n" for kind in (b"", b"Content-Type: text/plain\r\n")
    ),
    b"PUT /v1/stream/g"
    + VERSION_AND_HOST
    + b"Stream-Forked-From: /v1/stream/t\r\nStream-Fork-Offset: "
    + OFFSET
    + b"\r\n\r\n",
    b"PUT /v1/stream/g"
    + VERSION_AND_HOST
    + b"Stream-Forked-From: /v1/stream/none\r\n\r\nGET /v1/stream/g?offset=-1"
    + VERSION_AND_HOST
    + b"\r\n",
    b"GET /v1/stream/t?offset=0000000000000007_0000000000000004"
    + VERSION_AND_HOST
    + b"\r\nGET /v1/stream/t?offset="
    + OFFSET
    + VERSION_AND_HOST
    + b"\r\n",
    b"PUT /v1/stream/n"
    + VERSION_AND_HOST
    + b"Stream-TTL: 1\r\n\r\nGET /v1/stream/n?offset=-1&live=sse"
    + VERSION_AND_HOST
    + b"\r\n",
    b"OPTIONS *" + VERSION_AND_HOST + b"\r\nGET /x" + VERSION_AND_HOST + b"\r\nOPTIONS /x" + VERSION_AND_HOST + b"\r\n",
)
"""Sequences of requests that are pipelined on one connection."""
OPTION_PREFIXES = (
    *(b"\0\0", b"\0\1", b"\1\2", b"\x11\3", b"\2\4", b"\4\5", b"\x0c\6", b"\x13\7", b"\x20\1", b"\x40\0", b"\x42\1"),
    *(b"\x80\0", b"\x81\1"),
)
"""Two-byte prefixes of a ``wire`` input: the ``wire.Behavior`` flags, and the seed for splitting it into reads."""
HTTP_SESSIONS = (
    *(OPTION_PREFIXES[index % len(OPTION_PREFIXES)] + request for index, request in enumerate(REQUESTS)),
    *(b"\0\1" + scenario for scenario in PIPELINED_REQUESTS),
    b"\0\1" + b"".join(REQUESTS[:6]),
    b"\x11\0" + b"".join(REQUESTS[9:17]),
    b"\0\0" + REQUESTS[0] * 40,
    b"\0\2" + b"".join(REQUESTS[index] for index in (13, 11, 13, 3, 1)),
)
"""Seeds of the ``wire`` and ``splits`` targets: a prefix, then everything that a client sends on one connection."""
HTTP_TOKENS = (
    *(
        b"\r\n",
        b"\r\n\r\n",
        b"\n",
        b"\r",
        b": ",
        b" HTTP/1.1\r\n",
        b" HTTP/1.0\r\n",
        b"HTTP/2.0",
        b"PRI * HTTP/2.0\r\n",
    ),
    *(b"Host: h\r\n", b"Host: h, h\r\n", b"Content-Length: 5\r\n", b"Content-Length: 0\r\n", b"Connection: close\r\n"),
    *(b"Transfer-Encoding: chunked\r\n", b"Transfer-Encoding: gzip, chunked\r\n", b"Connection: keep-alive\r\n"),
    *(b"Connection: Upgrade\r\n", b"Upgrade: websocket\r\n", b"Upgrade: h2c\r\n", b"Connection: x,upgrade ,y\r\n"),
    *(
        b"Expect: 100-continue\r\n",
        b"0\r\n\r\n",
        b"5\r\nabcde\r\n",
        b"ffffffffffffffff\r\n",
        b"GET ",
        b"HEAD ",
        b"PUT ",
    ),
    *(b"POST ", b"/v1/stream/t", b"/v1/stream/j", b"*", b"?offset=-1&live=sse", b"?offset=now&live=long-poll", b"\0"),
    *(
        b"%0d%0aX:y",
        b"\t",
        b"\x0b",
        b"\x7f",
        b"\x80",
        b"http://u@h:1/v1/stream/t",
        b"Content-Type: application/json\r\n",
    ),
    *(header.replace(b":", b": ", 1) + b"\r\n" for header in HEADERS),
    *REQUESTS[:2],
)
"""Dictionary tokens for raw HTTP/1.1 input."""
OPS_LISTENER_SESSIONS = (
    b"\0\0GET /livez HTTP/1.1\r\nHost: h\r\n\r\n",
    b"\x80\1GET /readyz?verbose HTTP/1.1\r\nHost: h\r\n\r\n",
    b"\0\2GET /metrics HTTP/1.1\r\nHost: h\r\n\r\nHEAD /metrics HTTP/1.1\r\nHost: h\r\n\r\n",
    b"\0\0POST /readyz HTTP/1.1\r\nHost: h\r\nContent-Length: 1\r\n\r\nx",
)
"""Seeds for the operations listener (health probes and metrics), in the same format as ``HTTP_SESSIONS``."""

JSON_BODIES = (
    *(b"[]", b"1", b'"a"', b"[1,2,3]", b' [ 1 , "a,b" , [2,[3]] , {"a":[1,2]} ] ', b'{"a":1,"a":2}', b"[[]]"),
    *(rb'["\ud83d"]', rb'["\\ud83d\ud83d\ude00"]', b"[1e400,-0,0.10]", b"[null,true,false]", b'"\xc3\xa9"', b'["]"]'),
    *(b"[" * 100 + b"]" * 100, b"[" * 2000 + b"]" * 2000, b'{"a":' * 90 + b"1" + b"}" * 90, b"[1,]", b"nul", b'["\\'),
    *(rb'["\",\"",1]', rb'["a\\",2,"\\\",",3]'),
)

CODEC_SAMPLE_NAMES = ("meta", "producer", "applied", "command 0 Create", "membership")
"""The name of one sample value per codec, in the order of ``storage_codecs.CODECS``."""
ENCODED_VALUES = (
    *(bytes([index]) + STORED_SAMPLES[name][1][1:] for index, name in enumerate(CODEC_SAMPLE_NAMES)),
    *(b"\3" + stored[1:] for name, (_, stored, _) in STORED_SAMPLES.items() if name.startswith("command")),
)
"""Seeds of the ``values`` target: a codec index, then an encoded value without its format byte."""
MSGPACK_TOKENS = (
    *(b"\x90", b"\x91", b"\x9f", b"\xc0", b"\xc2", b"\xc3", b"\xa0", b"\xa1a", b"\xc4\x01a", b"\xcf" + b"\xff" * 8),
    *(b"\xd3" + b"\x80" + b"\0" * 7, b"\xdc\xff\xff", b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\x91" * 300),
    *(b"\xcb" + b"\0" * 8, b"\x80", b"\xc7\x01\x01a", b"\xa2\xff\xfe", b"\x01", b"\xd9\xff", b"\xce\xff\xff\xff\xff"),
    *(b"\x03" + bytes(16), b"\x04" + bytes(16)),  # Record headers.
)
GENERIC_SEEDS = (bytes(range(256)), b"\xff" * 120, b"\0" * 40, bytes(range(0, 256, 7)) * 4, b"\x41\x05abcde" * 20)
"""Generic seeds for targets that draw their values from a ``DataProvider``."""

CONFIG_FILE = b"""---
# a file
data-dir = "./data"
in-memory = true
http = "127.0.0.1:0"
initial-cluster = ["n1=127.0.0.1:4439"]
max-append-bytes = 1_000
sse-lifetime = '30s'
[log]
format = "json"
[prefixes."logs/"]
retain-age = "7d"
max-bytes = 1000
"""
CONFIG_SOURCES = (
    CONFIG_FILE,
    b"--node n2\nDURABLE_STREAMS_HTTP=[::1]:80\nDURABLE_STREAMS_X=1\n" + CONFIG_FILE,
    b"--http 0.0.0.0:80\n--allow-unauthenticated true\n--advertise h\n--public-url https://h:1/p\n",
    b"--initial-cluster n1=a:1,n2=b:2\n--join a:1\nDURABLE_STREAMS_PORT=tcp://1.2.3.4:5\n",
    b"---\nmax-append-bytes = 0x" + b"f" * 4000,
    b"---\nmax-append-bytes = " + b"9" * 4400,
    b"---\njoin = " + b"[" * 600 + b"]" * 600,
    b"---\nlog.format" + b".a" * 1200 + b" = 1",
    b"--public-url http://h/a b\xc3\xa9\n",
    b"DURABLE_STREAMS_PREFIXES=a/ ttl=60s retain-bytes=1KiB, * max-bytes=5,%C3%A9 retain-age=1d\n",
)
TOML_TOKENS = (
    *(
        b"---\n",
        b"--",
        b"=",
        b" = ",
        b"\n",
        b'"',
        b"'''",
        b'"""',
        b"[",
        b"]",
        b"[[",
        b"{",
        b"}",
        b",",
        b".",
        b"#",
        b"true",
    ),
    *(
        b"\\u0000",
        b"\\ud800",
        b"\\U0010ffff",
        b"1979-05-27T07:32:00Z",
        b"0x",
        b"nan",
        b"inf",
        b"1_0",
        b"\xff",
        b"\xc2\xa0",
    ),
    *(setting.key.encode() for setting in Config.settings().values()),
    *(setting.env.encode() + b"=" for setting in Config.settings().values()),
    *(
        b"http://",
        b"https://[::1]:80/",
        b"127.0.0.1:80",
        b"[::]:1",
        b"0.0.0.0:1",
        b"localhost:1",
        b"30s",
        b"16MiB",
        b"\x7f",
    ),
)
SETTING_VALUES = (
    *(b"127.0.0.1:80", b"[::1]:80", b"[fe80::1%eth0]:1", b"a.b-c.:1", b"localhost:65535", b"500ms", b"1.5h", b"24h"),
    *(b"16MiB", b"999999999999999999TiB", b"1 GB", b"[::ffff:0.0.0.0]:1", b"0", b"127.1:1", b"0x7f.1:1", b"1."),
    *(b"a/ ttl=60s retain-bytes=1KiB, * max-bytes=5", b"%C3%A9 retain-age=7d,a ttl=1m", b"7d"),
    *(b"a%2F%2Fb%00/../%2e ttl=60s", b"__ds/%2A%ff%c3 ttl=1m"),
    *(b"DURABLE_STREAMS_A_SERVICE_PORT_HTTP", b"DURABLE_STREAMS_PORT_1_TCP_ADDR", b"DURABLE_STREAMS_PORT", b"tcp://h"),
)

WAL_SEEDS = (
    b"\0\0\0\0" + b"\x80\x05" + b"\1" + b"\x05abcde" + b"\0" + b"\0\0\0\0\x80\x00\x08\x00\x00",
    b"\x11\x22\x33\x44\xc0\0\0\0\0\0\0\x7f\xf9\2\0\1\xc0\0\0\0\0\0\0\0\5" * 3,
    b"\1\2\3\4\x05\x00\x01abcde\1\2\3\4\x00\x00\x83",
)
BATCH_SEQS = (
    b"\x80\5\x80\6\x80\x10",
    wal_recovery._pack(7).ljust(4096, b"\0") + wal_recovery._pack(8),
    b"".join(wal_recovery.seq_key(seq) for seq in range(1, 65)),
    b"\1\x80\7",
)
"""Two seeds for the ``synced_batch`` target, then two for the ``seq_keys`` target."""
FORMAT_FILES = (
    b'{"format": 1}',
    b'{"format": 1, "comment": "x"}\n',
    b'{"format": 2}',
    b'{"format": true}',
    b'{"format": 1.0}',
    b'{"format": "1"}',
    b"[1]",
    b"\xff\xfe{\0}\0",
    b'{"format": ' + b"[" * 1100 + b"]" * 1100 + b"}",
    b'{"format": "' + b"9" * 3000 + b'"}',
    b'{"format": ' + b"9" * 4400 + b"}",
)
"""Contents of a data directory's ``format`` file."""
IDENTITY_FILES = (
    b'{"node": "n1", "instance_id": 7, "cluster": "", "initial_members": [], "bootstrapped": false, "comment": "x"}\n1',
    b'{"node":"n1","instance_id":7,"cluster":"c-1","initial_members":[["n1",7,"host:1",true,false],["n2",8]],'
    b'"bootstrapped":true}\n1',
    b'{"node":"n1","instance_id":9223372036854775807,"cluster":"c-1","bootstrapped":true}\n1',
    b'{"node":"n1","instance_id":7,"cluster":"c-1","members":["n1"]}',
    b'{"node":"n1","instance_id":0}',
    b'{"node":"n1","instance_id":7,"more":' + b"[" * 1100 + b"]" * 1100 + b"}",
    b'{"node":"n1","instance_id":' + b"9" * 3000 + b"}",
)
"""Contents of a data directory's ``identity`` file. The target replaces a second line with a valid checksum."""
_MEMBER = pb.Member(node="n2", instance_id=8, address="[::1]:4439", voter=True, auto_promote=True)
_BOOTSTRAP_STATUS = pb.BootstrapStatus(
    node="n1",
    instance_id=7,
    cluster="c-1",
    initial_members=[_MEMBER],
    bootstrapped=True,
    initial_cluster=[pb.Member(node="n3", address="h:1")],
)
PEER_MESSAGES = (
    b"\0" + _BOOTSTRAP_STATUS.SerializeToString(),
    *(
        b"\1" + request.SerializeToString()
        for request in (
            pb.MemberChangeRequest(cluster="c-1", join=_MEMBER),
            pb.MemberChangeRequest(add=_MEMBER, forwarded=True),
            pb.MemberChangeRequest(promote="n1"),
            pb.MemberChangeRequest(remove="n1"),
            pb.MemberChangeRequest(update=pb.MemberUpdate(node="n1", address="h:1")),
            pb.MemberChangeRequest(transfer="n1"),
            pb.MemberChangeRequest(transfer=""),
        )
    ),
)

WRITE_BATCHES = tuple(
    streams.WriteRequestBatch(requests=[streams.WriteRequest(request_id=number, **{kind: request})]).SerializeToString()
    for number, (kind, request) in enumerate(
        (
            ("append", streams.AppendRequest(path="a", content_type="text/plain", body=b"x")),
            ("append", streams.AppendRequest(path="a", content_type="application/json", body=b"[1,2]", close=True)),
            ("append", streams.AppendRequest(path="a", close=True, stream_seq=b"s", if_match=OFFSET.decode())),
            ("append", streams.AppendRequest(path="a", producer=streams.Producer(id="p", epoch=1, seq=2), close=True)),
            (
                "append",
                streams.AppendRequest(
                    path="a", producer=streams.Producer(id="p"), if_match=OFFSET.decode(), close=True
                ),
            ),
            ("create", streams.CreateRequest(path="a", content_type="text/plain", ttl_s=5, body=b"x")),
            ("create", streams.CreateRequest(path="a", expires_at_ms=5, closed=True)),
            ("create", streams.CreateRequest(path="a", fork=streams.Fork(source="b", offset="-1", sub_offset=3))),
            ("delete", streams.DeleteRequest(path="a")),
        )
    )
)
"""Serialized ``WriteRequestBatch`` messages."""

FOLLOW_BATCHES = tuple(
    streams.FollowRequestBatch(
        requests=[
            streams.FollowRequest(read_id=1, start=streams.FollowStart(path="s", max_bytes=1, window_bytes=1)),
            streams.FollowRequest(read_id=2, start=streams.FollowStart(path="s", offset=offset)),
            streams.FollowRequest(read_id=1, credit_bytes=600),
            streams.FollowRequest(read_id=2, cancel=True),
            streams.FollowRequest(read_id=3, start=streams.FollowStart(path="missing")),
            streams.FollowRequest(read_id=4, start=streams.FollowStart(path="s", offset=offset, tail=2, limit=1)),
            streams.FollowRequest(read_id=5, start=streams.FollowStart(path="s", since_ms=1)),
        ]
    ).SerializeToString()
    for offset in ("-1", "now", OFFSET.decode())
)
"""Serialized ``FollowRequestBatch`` messages."""

AUTH_FILES = (
    POLICY.encode(),
    b'[signing]\nkeys = ["' + 32 * b"k" + b'"]\n[limits]\nlive-reads = 1\nappend-bytes-per-second = "1MiB"',
    b'[[issuer]]\nissuer = "a"\naudience = ["b"]\nsecret = "' + 32 * b"s" + b'"\nallow = ["read:{sub}/"]',
    b"",
)
"""Contents of the auth file."""

_ROOT_PARENT = b"\1\1a"
"""The Yjs encoding of an item's parent: the root type named ``a``."""
YJS_UPDATES = (
    b"\1\3\5\0\4" + _ROOT_PARENT + "\7a😀bc".encode() + b"\x84\5\2\1d\x81\5\5\3\1\5\1\1\2",
    b"\2\2\7\3\x0a\4\x87\5\1\3\1p\1\5\0\x28" + _ROOT_PARENT + b"\1k\2\x7d\x41\x76\1\1b\x77\1c\0",
    b"\1\4\5\0\7" + _ROOT_PARENT + b"\0\7\0\5\0\2\xc8\5\0\5\1\1\x7e\0\2\2\5\2\0\1\3\1\6\1\0\1",
    b"\1\5\1\0\5" + _ROOT_PARENT + b"\2{}\x86\1\0\1b\4true\x83\1\1\2ab\x82\1\2\1\x09undefined\x89\1\3\1g\x76\0\0",
    b"\1\3\5\0\4" + _ROOT_PARENT + b"\1a\x0a\2\x84\5\2\1d\0",  # A gap between two items.
)
"""Binary Yjs document updates."""
YJS_UPDATE_TOKENS = (
    *(b"\x0a", b"\x84", b"\x81", b"\xc4", b"\x28", b"\xf0\x9f\x98\x80", b"\xff\xff\xff\x0f"),
    *(b"\x75\2", b"\x76\1\1a"),
)
