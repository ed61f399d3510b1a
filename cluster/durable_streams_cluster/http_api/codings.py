"""Content codings (RFC 9110 8.4): negotiation by Accept-Encoding, and the gzip and zstd formats. No I/O."""

import re
import struct
import sys
import zlib
from compression import zstd
from functools import lru_cache
from typing import Literal, NamedTuple

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.http_api.headers import NOT_ACCEPTABLE

Coding = Literal["gzip", "zstd"]
CODINGS: tuple[Coding, ...] = ("gzip", "zstd")

MIN_COMPRESS_BYTES = KIB
"""A smaller body fits into one packet anyway."""
MAX_COMPRESSED_FRACTION = 0.9
"""A body that does not shrink to this fraction of its size counts as incompressible."""
MAX_ACCEPT_ENCODING_BYTES = KIB
"""A longer Accept-Encoding header is ignored."""
MAX_GZIP_MEMBERS = 1024
"""Bounds the work for a body that consists of empty members, which take only 20 bytes each."""

_GZIP_LEVEL = 5
_GZIP_PART_LEVEL = 1
"""Streamed responses are large and cannot use zstd, so they trade some compression for CPU time."""
_ZSTD_LEVEL = 3
"""Its window of 2 MiB is within the 8 MB that HTTP clients must support (RFC 9659)."""
_SAMPLE_BYTES = 4 * KIB
_SAMPLE_INTERVAL_BYTES = 128 * KIB
"""The size and the spacing of the samples that show whether a part is compressible."""
_GZIP_WBITS = 16 + zlib.MAX_WBITS
_GZIP_MAGIC = b"\x1f\x8b"
_GZIP_HEADER = _GZIP_MAGIC + b"\x08\0\0\0\0\0\0\xff"
"""Deflate, without flags, a time or an operating system (RFC 1952 2.3)."""
_INPUT_SLICE_BYTES = 16 * KIB
"""zlib copies the input that follows a member, so it receives the input in slices."""
_WEIGHTED_CODING = re.compile(rb"([a-z*-]+)(?:[ \t]*;[ \t]*q=(0(?:\.[0-9]{0,3})?|1(?:\.0{0,3})?))?")


class Selection(NamedTuple):
    """The coding that was negotiated for a response.

    Attributes:
        is_required: Whether the client refuses an uncompressed body.
        is_part: Whether the body is one part of a ``GzipStream``.
    """

    coding: Coding
    is_required: bool
    is_part: bool = False


GZIP_PART = Selection("gzip", is_required=True, is_part=True)


class GzipStream(NamedTuple):
    """The state of one gzip member that is sent in parts, each compressed separately with ``GZIP_PART``.

    Readers can thus share a compressed part, and a stalled client holds no compressor. zstd would need a frame for each
    part, and some clients silently ignore all frames or gzip members after the first.
    """

    header: bytes = _GZIP_HEADER
    """Empty once it has been sent."""
    checksum: int = 0
    size: int = 0

    def extend(self, prefix: bytes, part: bytes) -> tuple[GzipStream, bytes]:
        """Return the state after a short prefix and a part, and the bytes to send before the compressed part."""
        checksum = zlib.crc32(part, zlib.crc32(prefix, self.checksum))
        state = GzipStream(b"", checksum, self.size + len(prefix) + len(part))
        return state, self.header + _stored_block(prefix, is_final=False)

    def finish(self, suffix: bytes) -> bytes:
        """Return the end of the member: a short suffix, and the trailer."""
        trailer = struct.pack("<II", zlib.crc32(suffix, self.checksum), (self.size + len(suffix)) % 2**32)
        return _stored_block(suffix, is_final=True) + trailer


def _stored_block(data: bytes, *, is_final: bool) -> bytes:
    """Return an uncompressed deflate block (RFC 1951 3.2.4)."""
    return struct.pack("<BHH", is_final, len(data), len(data) ^ 0xFFFF) + data


def negotiate(accept_encoding: bytes | None, size: int) -> Selection | None:
    """Select the coding for a body of ``size`` bytes, or None to send it uncompressed (RFC 9110 12.5.3).

    Raises:
        BadRequest: The client refuses every coding, including ``identity``.
    """
    if not accept_encoding or len(accept_encoding) > MAX_ACCEPT_ENCODING_BYTES:
        return None
    selection = _select(accept_encoding)
    return selection if selection is not None and (size >= MIN_COMPRESS_BYTES or selection.is_required) else None


def negotiate_streamed(accept_encoding: bytes | None) -> bool:
    """Return whether to send a streamed body as a ``GzipStream``.

    Raises:
        BadRequest: The client refuses both gzip and ``identity``.
    """
    if not accept_encoding or len(accept_encoding) > MAX_ACCEPT_ENCODING_BYTES:
        return False
    return _select(accept_encoding, offers_zstd=False) is not None


@lru_cache(maxsize=64)
def _select(accept_encoding: bytes, *, offers_zstd: bool = True) -> Selection | None:
    """Select the coding with the highest weight. Malformed list elements are ignored."""
    weights: dict[str, float] = {}
    for element in accept_encoding.lower().split(b","):
        if match := _WEIGHTED_CODING.fullmatch(element.strip()):
            weights["gzip" if match[1] == b"x-gzip" else match[1].decode()] = float(match[2] or 1)
    if not offers_zstd:
        weights["zstd"] = 0
    wildcard = weights.get("*")
    gzip_weight, zstd_weight = (weights.get(coding, wildcard or 0) for coding in CODINGS)
    identity_weight = weights.get("identity", wildcard)
    weight = max(gzip_weight, zstd_weight)
    if weight == 0 and identity_weight == 0:
        allowed = "gzip, zstd or identity" if offers_zstd else "gzip or identity, unless the read has paged=true"
        raise BadRequest("Accept-Encoding", f"must allow {allowed}", NOT_ACCEPTABLE)
    if weight == 0 or weight < (identity_weight or 0):
        return None
    # zstd is faster, but it wins a tie only if it is named: a client that sends "*" may predate it.
    prefers_zstd = zstd_weight > gzip_weight or (zstd_weight == gzip_weight and "zstd" in weights)
    return Selection("zstd" if prefers_zstd else "gzip", is_required=identity_weight == 0)


def compress(body: bytes, selection: Selection) -> bytes | None:
    """Compress a body, releasing the GIL. Return None if it is incompressible and may be sent as it is."""
    if selection.is_part:
        return _compress_part(body)
    max_bytes = sys.maxsize if selection.is_required else len(body) * MAX_COMPRESSED_FRACTION
    # zstd also serves as a probe for gzip, which is many times slower on incompressible data.
    compressed = zstd.compress(body, _ZSTD_LEVEL)
    if selection.coding == "gzip" and len(compressed) <= max_bytes:
        compressed = zlib.compress(body, _GZIP_LEVEL, _GZIP_WBITS)
    return compressed if len(compressed) <= max_bytes else None


def _compress_part(part: bytes) -> bytes:
    """Return the deflate blocks of a part. They are uncompressed if zstd cannot shrink a sample of the part."""
    starts = range(0, len(part), _SAMPLE_INTERVAL_BYTES)
    sample = b"".join(part[start : start + _SAMPLE_BYTES] for start in starts)
    is_compressible = len(zstd.compress(sample, _ZSTD_LEVEL)) <= len(sample) * MAX_COMPRESSED_FRACTION
    level = _GZIP_PART_LEVEL if is_compressible else zlib.Z_NO_COMPRESSION
    deflater = zlib.compressobj(level, wbits=-zlib.MAX_WBITS)
    return deflater.compress(part) + deflater.flush(zlib.Z_SYNC_FLUSH)


def gunzip(body: bytes, max_bytes: int) -> bytes | None:
    """Decompress a series of gzip members (RFC 1952). Stop and return None if the content exceeds ``max_bytes``.

    Raises:
        BadRequest: The body is not gzip, is corrupt or truncated, has trailing bytes, or has too many members.
    """
    if not body.startswith(_GZIP_MAGIC):
        raise BadRequest("body", "is not gzip data; compress it, or remove Content-Encoding")
    parts: list[bytes] = []
    position = size = 0
    for _ in range(MAX_GZIP_MEMBERS):
        member = zlib.decompressobj(_GZIP_WBITS)
        while not member.eof:
            data = body[position : position + _INPUT_SLICE_BYTES]
            if not data:
                raise BadRequest("body", "is truncated: the gzip data ends before its trailer")
            try:
                parts.append(member.decompress(data, max_bytes - size + 1))
            except zlib.error as error:
                raise BadRequest("body", f"is corrupt gzip data: {str(error).rpartition(': ')[2]}") from None
            size += len(parts[-1])
            if size > max_bytes:
                return None
            position += len(data) - len(member.unused_data)
        if position == len(body):
            return b"".join(parts)
        if not body.startswith(_GZIP_MAGIC, position):
            raise BadRequest("body", f"has {len(body) - position} trailing bytes after the end of the gzip data")
    raise BadRequest("body", f"has more than {MAX_GZIP_MEMBERS} gzip members; compress it in one piece")
