"""python -m benchmarks: the table of README.md."""

import sys

from benchmarks.suite.run import main

if __name__ == "__main__":
    sys.exit(main())
