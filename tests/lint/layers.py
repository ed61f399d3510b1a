"""What may import what, what is pure, and who may know an outside library: what ``tidy`` holds the code to."""

import re

CLUSTER, CLIENT, PROTO = "durable_streams_cluster", "durable_streams_client", "durable_streams_proto"

# Who may import whom: an area of the cluster, and the areas it may use besides itself. The longest name that fits wins.
BASE = ("ids", "limits", "errors")
LAYERS: dict[str, tuple[str, ...]] = {
    "": ("embedded",),
    "ids": (),
    "clock": (),
    "limits": ("ids",),
    "errors": ("ids",),
    "allocator": (),
    "listening": (*BASE, "allocator"),
    "settings": BASE,
    "certificates": (*BASE, "settings", "certify"),
    "certify": (),
    "security": (*BASE, "settings", "clock", "certificates", "access", "observe"),
    "policies": (*BASE, "settings"),
    "given": (*BASE, "settings", "policies"),
    "config": (*BASE, "settings", "policies", "given", "proxy.settings"),
    "gateway_config": (*BASE, "settings", "given", "config", "proxy.settings"),
    "raft": ("ids", "limits"),
    "streams": ("ids", "limits"),
    "asked": (*BASE, "streams"),
    "access": (*BASE, "settings", "clock", "asked"),
    "answer": ("streams",),
    "api": (*BASE, "streams", "answer"),
    "crowd": (*BASE, "api"),
    "watching": ("answer",),
    "observe": (*BASE, "clock", "config"),
    "tracing": (*BASE, "observe"),
    "storage": (*BASE, "clock", "raft", "streams", PROTO),
    "replica": (*BASE, "raft", "streams", "storage", "observe.events"),
    "runtime": (
        *(*BASE, "settings", "clock", "config", "policies", "access"),
        *("raft", "streams", "asked", "answer", "api", "crowd", "watching", "storage", "replica", "observe", PROTO),
        *("listening", "certificates", "crdt", "wakes"),
    ),
    "gateway": (
        *(*BASE, "access", "listening", "clock", "config", "asked", "answer", "api", "crowd", "streams", "observe"),
    ),
    "gateway.remote": (*BASE, "asked", "answer", "api", "watching", "streams", CLIENT),
    "crdt": (*BASE, "asked", CLIENT),
    "wakes": (*BASE, "asked"),
    "yjs": (
        *(*BASE, "clock", "access", "asked", "answer", "api", "crowd", "watching", "streams"),
        *("gateway", "crdt", CLIENT),
    ),
    "yjs.behind": ("*",),
    "proxy": (*BASE, "clock", "api", "streams", "gateway"),
    "proxy.settings": ("settings", "given"),
    "restoring": ("*",),
    "cli_restore": ("*",),
    "proxying": (*BASE, "clock", "api", "gateway", "proxy"),
    "webhooks": (*BASE, "proxy", "runtime"),
    "subscribing": ("*",),
    "local": (*BASE, "settings"),
    "node": ("*",),
    "opening": ("*",),
    "serving": ("*",),
    "process": ("*",),
    "stand_alone": ("*",),
    "embedded": ("*",),
    "cli": ("*",),
    "cli_gateway": ("*",),
    "cli_up": ("*",),
    "cli_recover": ("*",),
    "cli_secure": ("*",),
    "cli_child": ("*",),
    "__main__": (CLIENT,),
}

# Pure: the same arguments give the same answer, on every replica and in the simulator.
PURE = re.compile(
    rf"""{CLUSTER}\.(
        ids | limits | errors | asked | settings | policies | given | config | gateway_config
        | (raft|streams|replica)(\..+)?
        | storage\.(keys|kv|memory|codecs|dropping|export|raft_log|stream_reader|stream_store|sweep)
        | runtime\.(wire|grpc_status|streams_wire|outbox|greeting|peer_frames) | local\.plan
        | access\.(grants|policy|principal|tokens|usage)
        | proxy\.(allowed|signing|forwarding|settings) | crdt\.(names|updates|merging) | yjs\.answers | wakes(\..+)?
        | gateway\.(codec|headers|status|caching|sse|marking|paths|pages|remote\.(values|recent))
        )
        | {CLIENT}\.(errors|types|_(?!_).+|yjs\.merging)""",
    re.VERBOSE,
)
# What pure modules may import of ours though it is not in that list: declarations only.
DECLARATIONS = re.compile(rf"{CLUSTER}\.(api|observe\.events)|{PROTO}.*_pb2")

# One door to each outside thing.
DOORS = {
    "time": r".*\.clock",
    "rocksdict": rf"{CLUSTER}\.storage\.rocks\w*",
    "uvicorn": rf"{CLUSTER}\.gateway\.(serve|connection|exchange|shared)",
    "opentelemetry": rf"{CLUSTER}\.observe\.(spans|span_export)",
    "httpx": rf"{CLIENT}\.(http_transport|webhooks|ai\.(reading|transport))",
    "starlette": rf"{CLIENT}\.ai\..+",
    "aiohttp": rf"{CLUSTER}\.proxy\.upstream",
    "pycrdt": rf"{CLIENT}\.yjs\..+",
    "jwt": rf"{CLUSTER}\.(access\.tokens|wakes\.signing)",
    "cryptography": rf"{CLUSTER}\.(certify|wakes\.signing)|{CLIENT}\.webhooks",
    "ada_url": rf"{CLUSTER}\.proxy\.allowed",
    "grpc": rf"{CLUSTER}\.runtime\.grpc_\w+|{CLIENT}\..+|{PROTO}\..+_pb2_grpc",
    "grpc_health": rf"{CLUSTER}\.runtime\.grpc_standard",
    "grpc_reflection": rf"{CLUSTER}\.runtime\.grpc_standard",
}
