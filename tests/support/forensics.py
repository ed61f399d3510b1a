"""A search of RocksDB's files that also finds what RocksDB hides: tombstones, shadowed values and index keys."""

import contextlib
import re
from collections.abc import Collection, Iterator
from compression import zstd
from io import BytesIO
from pathlib import Path

_TABLE_MAGIC = bytes.fromhex("f7cff485b741e288")
_ZSTD_MAGIC = bytes.fromhex("28b52ffd")
_FOOTER_BYTES = 53
_TRAILER_BYTES = 5
_LOG_BLOCK_BYTES = 32 * 1024
_LOG_HEADER_BYTES = 7
_LZ4 = 4
_ZSTD = 7


def find_markers(directory: Path, markers: Collection[str]) -> dict[str, set[str]]:
    """Return the names of the files that hold each marker that was found. The store may be open."""
    found = find_bytes(directory, [marker.encode() for marker in markers])
    return {marker.decode(): names for marker, names in found.items()}


def find_bytes(directory: Path, markers: Collection[bytes]) -> dict[bytes, set[str]]:
    """Search like ``find_markers``, but for binary markers such as encryption keys."""
    found: dict[bytes, set[str]] = {}
    seen: set[tuple[Path, int]] = set()
    # A compaction can move a marker to a new file during the search, so continue until no file has appeared or grown.
    while files := set(_list_files(directory)) - seen:
        seen |= files
        for file, _ in files:
            with contextlib.suppress(FileNotFoundError):
                content = _decode(file.read_bytes())
                for marker in markers:
                    # RocksDB's info log prints keys in hexadecimal.
                    if marker in content or marker.hex().upper().encode() in content:
                        found.setdefault(marker, set()).add(file.name)
    return found


def _list_files(directory: Path) -> Iterator[tuple[Path, int]]:
    for file in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            if file.is_file() and file.name != "ballast":  # The ballast is allocated but never written.
                yield file, file.stat().st_size


def _decode(raw: bytes) -> bytes:
    content = raw + b"".join(_table_entries(raw) if raw.endswith(_TABLE_MAGIC) else _log_fragments(raw))
    return content + b"".join(_zstd_frames(content))


def _zstd_frames(content: bytes) -> Iterator[bytes]:
    """Decompress blobs and packed blocks, including blocks inside blobs."""
    for match in re.finditer(re.escape(_ZSTD_MAGIC), content):
        with contextlib.suppress(zstd.ZstdError):
            frame = _decompress_zstd(content[match.start() :])
            yield frame
            yield from _zstd_frames(frame)


def _log_fragments(raw: bytes) -> Iterator[bytes]:
    """Remove the headers that split the records of a WAL or a MANIFEST at block boundaries."""
    for start in range(0, len(raw), _LOG_BLOCK_BYTES):
        yield raw[start + _LOG_HEADER_BYTES : start + _LOG_BLOCK_BYTES]


def _table_entries(raw: bytes) -> Iterator[bytes]:
    """Yield every key and value of a block-based table with a two-level index."""
    footer = raw[-_FOOTER_BYTES:]
    assert int.from_bytes(footer[-12:-8], "little") == 6, "unknown table format version"
    size = int.from_bytes(footer[13:17], "little")
    meta_blocks = dict(_entries(_block(raw, len(raw) - _FOOTER_BYTES - _TRAILER_BYTES - size, size)))
    handle = BytesIO(meta_blocks[b"rocksdb.index"])
    yield from _descend(raw, _block(raw, _varint(handle), _varint(handle)), index_levels=2)


def _descend(raw: bytes, block: bytes, index_levels: int) -> Iterator[bytes]:
    if not index_levels:
        yield from (key + value for key, value in _entries(block))
        return
    source = BytesIO(block)
    while source.tell() < len(block):
        assert _varint(source) == 0, "index keys share no prefix"
        yield source.read(_varint(source))
        yield from _descend(raw, _block(raw, _varint(source), _varint(source)), index_levels - 1)


def _entries(block: bytes) -> Iterator[tuple[bytes, bytes]]:
    source = BytesIO(block)
    key = b""
    while source.tell() < len(block):
        shared = _varint(source)
        unshared = _varint(source)
        value_size = _varint(source)
        key = key[:shared] + source.read(unshared)
        yield key, source.read(value_size)


def _block(raw: bytes, offset: int, size: int) -> bytes:
    """Return a decompressed block without its restart points."""
    block = raw[offset : offset + size]
    if compression := raw[offset + size]:
        source = BytesIO(block)
        expected_size = _varint(source)
        block = {_LZ4: _decompress_lz4, _ZSTD: _decompress_zstd}[compression](source.read())
        assert len(block) == expected_size
    return block[: -4 * (1 + int.from_bytes(block[-4:], "little"))]


def _decompress_zstd(data: bytes) -> bytes:
    return zstd.ZstdDecompressor().decompress(data)


def _decompress_lz4(data: bytes) -> bytes:
    source = BytesIO(data)
    output = bytearray()

    def length(value: int) -> int:
        has_more = value == 15
        while has_more:
            value += (extra := source.read(1)[0])
            has_more = extra == 255
        return value

    while token := source.read(1):
        output += source.read(length(token[0] >> 4))
        if distance := int.from_bytes(source.read(2), "little"):
            count = length(token[0] & 15) + 4
            output += (output[-distance:] * (count // distance + 1))[:count]
    return bytes(output)


def _varint(source: BytesIO) -> int:
    byte = source.read(1)[0]
    return byte if byte < 128 else byte - 128 + 128 * _varint(source)
