"""The code that must be deterministic: the same arguments give the same result on every replica and in the simulator.

A test fails if a name listed here does not exist, so a rename or a merge cannot silently remove code from the checks.
"""

CLUSTER = "durable_streams_cluster"
CLIENT = "durable_streams_client"
COMMON = "durable_streams_common"
PROTO = "durable_streams_proto"

PURE_PACKAGES = (
    f"{CLUSTER}.raft",
    f"{CLUSTER}.replica",
    f"{CLUSTER}.streams",
    f"{CLUSTER}.config",
)

_MODULES_BY_PACKAGE = {
    f"{CLUSTER}.api": "validation",
    f"{CLUSTER}.resources": "page_memory",
    f"{CLUSTER}.auth": "credential_ref jwt_verifier policy principal rate_limit scopes",
    f"{CLUSTER}.cli.devcluster": "plan",
    f"{CLUSTER}.common": "errors formats ids limits named_limits path_cache text tracebacks",
    f"{CLUSTER}.egress": "allowlist headers",
    f"{CLUSTER}.features.proxy": "signed_urls",
    f"{CLUSTER}.features.state": "materialize superseded",
    f"{CLUSTER}.features.subscriptions": (
        "claims errors indexed leases model next_action patterns pending schemas validation"
    ),
    f"{CLUSTER}.features.yjs": "merge paths responses update_codec",
    f"{CLUSTER}.grpc_api": "codec errors",
    f"{CLUSTER}.http_api": "caching conditions event_offsets event_source headers paths requests responses sse",
    f"{CLUSTER}.routing": "balancing_rules directory tail_cache",
    f"{CLUSTER}.storage": "codecs fork_points keys kv memory prefetch raft_log snapshot stream_reader stream_store",
    f"{CLUSTER}.transport": "codec handshake send_queue",
    COMMON: "parsing",
    PROTO: "lib0 messages proxy_headers scopes slots",
    CLIENT: "errors types",
    f"{CLIENT}._internal": "encoding json_text lengths lines offsets retry tenants urls",
    f"{CLIENT}.cli": "admin_output argtypes records",
    f"{CLIENT}.transport": "http.codec",
    f"{CLIENT}.yjs": "updates",
}
PURE_MODULES = frozenset(
    f"{package}.{name}" for package, names in _MODULES_BY_PACKAGE.items() for name in names.split()
)

# Pure classes and functions in modules that also perform I/O. What they use of their own module is checked too.
PURE_DEFINITIONS = {
    f"{CLUSTER}.features.subscriptions.signing": "StoredKey Key",
    f"{CLUSTER}.http_api.pages": "response_head serialize_head content listing",
    f"{CLUSTER}.transport.connection": "encode_frame encode_payload_frames FrameDecoder",
    f"{COMMON}.text_files": "decode_text describe_toml_error",
    f"{CLIENT}.cli.admin": "build_bundle",
    f"{CLIENT}.cli.bench": "format_table format_json",
    f"{CLIENT}.cli.import_export": "default_format encode_page RecordDecoder",
    f"{CLIENT}.cli.output": "printable format_table_lines",
    f"{CLIENT}.streams.producer": "ProducerConfig Accumulator",
    f"{CLIENT}.transport.grpc.codec": (
        "encode_create _fill_append encode_write decode_write decode_create decode_head decode_list decode_page "
        "decode_error"
    ),
    f"{CLIENT}.transport.grpc.writer": "current_traceparent",
}

# Modules that only declare types or constants. Pure code may import them, as it may import generated messages.
DECLARATIONS = frozenset({f"{CLUSTER}.api.interface"})
