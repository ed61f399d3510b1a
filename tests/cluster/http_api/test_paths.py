"""Property tests of URL path decoding. ``testdata/paths.http.txt`` covers the individual rules."""

from urllib.parse import quote, unquote_to_bytes

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.http_api.paths import PREFIX, source_path, split_mount, stream_path

SEGMENT = st.text(
    st.characters(exclude_categories=["Cs"], exclude_characters="/" + "".join(map(chr, [*range(32), 127]))), min_size=1
).filter(lambda text: text not in {".", ".."})
PATH = st.lists(SEGMENT, min_size=1, max_size=4).map("/".join).filter(lambda path: path.split("/")[0] != "__ds")


@given(PATH)
def test_decodes_every_encoding_of_a_path(path: str) -> None:
    assert stream_path(quote(path).encode(), 10_000) == path
    assert stream_path(quote(path, safe="").encode(), 10_000) == path, "as encodeURIComponent does"
    fully_encoded = "".join(f"%{byte:02x}" for byte in path.encode())
    assert stream_path(fully_encoded.encode(), 10_000) == path


@given(st.binary(max_size=40))
def test_arbitrary_bytes_decode_to_valid_path_or_are_rejected(raw: bytes) -> None:
    try:
        path = stream_path(raw, 30)
    except BadRequest:
        return
    assert 0 < len(path.encode()) <= 30
    segments = path.split("/")
    assert not {"", ".", ".."} & set(segments)
    assert segments[0] != "__ds"
    assert path.isprintable() or all(ord(char) >= 32 for char in path)
    assert stream_path(quote(path, safe="").encode(), 30) == path, "the decoded path must round-trip"


@given(PATH, st.sampled_from([".", "..", ""]), st.integers(0, 3))
def test_rejects_dot_and_empty_segments(path: str, bad: str, index: int) -> None:
    segments = path.split("/")
    segments.insert(min(index, len(segments)), bad)
    for safe in ("/", ""):
        encoded = quote("/".join(segments), safe=safe).replace(".", "%2E" if safe else ".")
        with pytest.raises(BadRequest):
            stream_path(encoded.encode(), 10_000)


@given(PATH)
def test_decodes_fork_source_from_url_path(path: str) -> None:
    assume(len(path.encode()) <= 1_024)
    url_path = b"/v1/stream/" + quote(path).encode()
    assert source_path(url_path, [b""], 1_024) == path
    assert source_path(b"/api" + url_path, [b"/api"], 1_024) == path


@pytest.mark.parametrize("value", [b"", b"s", b"/v1/stream", b"/v1/stream/", b"/v2/stream/s", b"//v1/stream/s", b"*"])
def test_rejects_fork_source_that_is_not_a_stream_path(value: bytes) -> None:
    with pytest.raises(BadRequest) as raised:
        source_path(value, [b"", b"/api"], 100)
    assert raised.value.field == "Stream-Forked-From"


# --- Mount points.

ENCODE_SLASH = ""
KEEP_SLASH = "/"


@given(st.lists(SEGMENT, max_size=3), PATH, st.integers(0, 3), st.sampled_from([ENCODE_SLASH, KEEP_SLASH]))
def test_finds_mount_point_for_any_suffix_and_encoding(segments: list[str], path: str, cut: int, safe: str) -> None:
    assume("v1" not in segments)
    root = "".join(f"/{segment}" for segment in segments)
    remaining_root = "".join("/" + quote(segment, safe=safe) for segment in segments[cut:])
    target = b"/v1/stream/" + quote(path, safe=safe).encode()
    mount, rest = split_mount(remaining_root.encode() + target, root.encode(), (PREFIX,))
    assert rest == target
    assert unquote_to_bytes(mount) == root.encode()
    assert mount.endswith(remaining_root.encode()), "the mount point must keep the client's encoding"
    assert source_path(remaining_root.encode() + target, [b"/else", root.encode()], 10_000) == path


@pytest.mark.parametrize(
    ("raw", "root", "mount", "rest"),
    [
        (b"/v1/stream/s", b"", b"", b"/v1/stream/s"),
        (b"/api/v1/stream/s", b"/api/", b"/api", b"/v1/stream/s"),
        (b"/api/v1/stream", b"/api", b"/api", b"/v1/stream"),
        (b"/api", b"/api", b"/api", b""),
        (b"/api/", b"/api", b"/api", b"/"),
        (b"/apiv1/stream/s", b"/api", b"/api", b"/apiv1/stream/s"),
        (b"/api/other", b"/api", b"/api", b"/api/other"),
        # A mount point that equals the stream prefix.
        (b"/v1/stream/v1/stream/s", b"/v1/stream", b"/v1/stream", b"/v1/stream/s"),
        (b"/v1/stream/s", b"/v1/stream", b"/v1/stream", b"/v1/stream/s"),
        # A proxy strips /api. The framework has /api as its root path and mounts the application at /streams.
        (b"/streams/v1/stream/s", b"/api/streams", b"/api/streams", b"/v1/stream/s"),
        (b"/str%65ams/v1/stream/s", b"/a b/streams", b"/a%20b/str%65ams", b"/v1/stream/s"),
        # uvicorn --root-path with an escape: root_path stays percent-encoded, contrary to the ASGI specification.
        (b"/a%20b/v1/stream/s", b"/a%20b", b"/a%20b", b"/v1/stream/s"),
        (b"/100%25/v1/stream/s", b"/100%", b"/100%25", b"/v1/stream/s"),
        (b"/%zz/v1/stream/s", b"/%", b"/%25", b"/%zz/v1/stream/s"),
        (b"/%", b"/api", b"/api", b"/%"),
    ],
)
def test_split_mount(raw: bytes, root: bytes, mount: bytes, rest: bytes) -> None:
    assert split_mount(raw, root, (PREFIX,)) == (mount, rest)
