"""The gRPC reference: the conventions and the RPCs, from the comments in the .proto files."""

import re
from collections.abc import Iterator, Sequence
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory

from google.protobuf import descriptor_pb2 as pb
from grpc_tools import protoc

from durable_streams_cluster.grpc_api.errors import GRPC_STATUS_NAMES
from durable_streams_proto.v1.streams_pb2 import Error
from tools.docs.reference.markdown import code, from_plain, join, paragraphs, table
from tools.docs.reference.source import ROOT, GenerationError

_STREAMING = {(False, False): "", (True, False): "client", (False, True): "server", (True, True): "both"}
"""The description of an RPC's kind, by whether the client and the server send a stream."""


def blocks() -> dict[str, str]:
    """Return the generated blocks of ``grpc.md``."""
    with_services = [file for file in _compile() if file.service]
    ordered = sorted(with_services, key=lambda file: not file.name.endswith("/streams.proto"))
    codes: dict[str, list[str]] = {}
    for number, status in GRPC_STATUS_NAMES.items():
        codes.setdefault(status, []).append(code(Error.Code.Name(number)))
    return {
        "files": join(part for file in ordered for part in _describe_file(file)),
        "statuses": table(["gRPC status", "`Error.code`"], ([code(name), ", ".join(codes[name])] for name in codes)),
    }


def _compile() -> Sequence[pb.FileDescriptorProto]:
    root = ROOT / "proto"
    sources = sorted(map(str, root.rglob("*.proto")))
    with TemporaryDirectory() as directory:
        output = Path(directory, "descriptors")
        includes = [f"--proto_path={root}", f"--proto_path={files('grpc_tools') / '_proto'}"]
        if protoc.main(["protoc", *includes, "--include_source_info", f"--descriptor_set_out={output}", *sources]):
            raise GenerationError("protoc rejected the .proto files")
        return sorted(pb.FileDescriptorSet.FromString(output.read_bytes()).file, key=lambda file: file.name)


def _describe_file(file: pb.FileDescriptorProto) -> Iterator[str]:
    comments = {tuple(location.path): location.leading_comments for location in file.source_code_info.location}
    name = Path(file.name).name
    yield f"## {name}"
    yield paragraphs(comments[file.SYNTAX_FIELD_NUMBER,])
    yield f"[{code(name)}](../../proto/{file.name}) has the messages and the rules of each RPC."
    rows = []
    for service_index, service in enumerate(file.service):
        for index, method in enumerate(service.method):
            comment = comments[file.SERVICE_FIELD_NUMBER, service_index, service.METHOD_FIELD_NUMBER, index]
            first_sentence = re.split(r"(?<=\.) (?=[A-Z])", from_plain(comment))[0]
            streaming = _STREAMING[method.client_streaming, method.server_streaming]
            rows.append([code(f"{service.name}.{method.name}"), streaming, first_sentence])
    yield table(["RPC", "Streaming", "Purpose"], rows)
