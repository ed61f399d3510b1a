"""``python -m tests.support.npm FOLDER``: build the pages there, with the Node that the tests use; once."""

import sys
from pathlib import Path

from tests.support import npm

place = Path(sys.argv[1])
if not (place / "built").is_dir():
    npm.build(place)
