"""Entry point of ``python -m benchmarks``, which produces the main tables in docs/benchmarks.md."""

import sys

from benchmarks.suite.run import main

if __name__ == "__main__":
    sys.exit(main())
