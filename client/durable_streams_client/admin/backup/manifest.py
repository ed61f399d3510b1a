"""What a backup consists of, as JSON. Pure."""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import PurePosixPath

FORMAT = 1


@dataclass(frozen=True, slots=True)
class StoredFile:
    """One file of a data directory."""

    path: str
    size: int
    sha256: str
    """In hexadecimal; it is stored under that name."""
    mark: str
    """See ``CheckpointFile`` in admin.proto."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """One backup."""

    id: str
    """Of later ones it sorts behind."""
    taken_at: str
    """When it began: all that was acknowledged before is in it."""
    cluster: str
    node: str
    """Whose files these are."""
    incarnation: str
    """Of its data directory; as text, for it has more digits than JavaScript and jq keep of a number."""
    term: int
    index: int
    """The newest log entry in it, or one shortly before that."""
    version: str
    feature_level: int
    files: tuple[StoredFile, ...]
    format: int = FORMAT

    @property
    def size(self) -> int:
        """Bytes of all files."""
        return sum(each.size for each in self.files)

    def to_json(self) -> bytes:
        """As it is stored."""
        return json.dumps(asdict(self), indent=1).encode() + b"\n"


def parse(text: bytes) -> Manifest:
    """Read one. Raises ValueError: it is damaged, or of a newer build."""
    try:
        document = json.loads(text)
        if document["format"] != FORMAT:
            raise ValueError(f"it is of format {document['format']!r}, and this build reads {FORMAT}")
        files = tuple(StoredFile(**each) for each in document.pop("files"))
        found = Manifest(**document, files=files)
        for each in files:
            _check(each)
    except (KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"it is no description of a backup: {error!r}") from None
    return found


def _check(file: StoredFile) -> None:
    """Raise ValueError: it would lead out of the folder that it is put into, or is no file of a backup."""
    path = PurePosixPath(file.path)
    if path.is_absolute() or not path.parts or ".." in path.parts or "\0" in file.path:
        raise ValueError(f"it names a file {file.path!r}")
    if not re.fullmatch("[0-9a-f]{64}", file.sha256) or not isinstance(file.size, int) or file.size < 0:
        raise ValueError(f"what it says of {file.path} is damaged")


def known(backups: Iterable[Manifest], incarnation: str) -> Mapping[tuple[str, int, str], str]:
    """The SHA-256 of what is stored already of a data directory, by path, size and mark."""
    return {
        (file.path, file.size, file.mark): file.sha256
        for each in backups
        if each.incarnation == incarnation
        for file in each.files
        if file.mark
    }
