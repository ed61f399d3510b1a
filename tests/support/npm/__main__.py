"""Build the web pages of an npm project unless they are already built: ``python -m tests.support.npm FOLDER``."""

import sys
from pathlib import Path

from tests.support import npm

directory = Path(sys.argv[1])
if not (directory / "built").is_dir():
    npm.build(directory)
