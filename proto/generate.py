"""Generate the Python code for every .proto file, or check with ``--check`` that it is up to date.

The generator's version determines which runtime versions the code supports. It is therefore pinned (dependency group
``proto`` in pyproject.toml), and the minimum versions of grpcio and protobuf follow it.
"""

import argparse
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parent
GENERATOR_VERSION = "1.86.1"
OUTPUTS = ("python", "grpc_python", "mypy", "mypy_grpc")
GENERATED_PATTERNS = ("*_pb2.py", "*_pb2.pyi", "*_pb2_grpc.py", "*_pb2_grpc.pyi")


def generate(output_dir: Path) -> None:
    """Run protoc on every .proto file. Raises CalledProcessError if one is invalid."""
    sources = sorted(str(path.relative_to(ROOT)) for path in ROOT.rglob("*.proto"))
    output_flags = [f"--{output}_out={output_dir}" for output in OUTPUTS]
    # mypy-protobuf installs its plugins next to this interpreter, which may not be on PATH.
    plugins = [
        f"--plugin=protoc-gen-{name}={Path(sys.executable).parent / f'protoc-gen-{name}'}"
        for name in ("mypy", "mypy_grpc")
    ]
    command = [sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={ROOT}", *plugins, *output_flags, *sources]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if result.returncode:
        sys.stderr.write(result.stderr)
        result.check_returncode()


def read_generated(root: Path) -> dict[str, bytes]:
    """Return the contents of the generated files under ``root``, by relative path."""
    return {
        str(path.relative_to(root)): path.read_bytes() for pattern in GENERATED_PATTERNS for path in root.rglob(pattern)
    }


def find_stale() -> list[str]:
    """Return the generated files that are missing, out of date, or have no .proto file."""
    with TemporaryDirectory() as temp_dir:
        generate(Path(temp_dir))
        expected = read_generated(Path(temp_dir))
    actual = read_generated(ROOT)
    return sorted(path for path in expected.keys() | actual.keys() if expected.get(path) != actual.get(path))


def main() -> int:
    """Run the command. Return 1 if the check finds stale files."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--check", action="store_true", help="write nothing; fail if the checked-in code is stale")
    check = parser.parse_args().check
    if version("grpcio-tools") != GENERATOR_VERSION:
        parser.error(f"grpcio-tools {GENERATOR_VERSION} is required, but {version('grpcio-tools')} is installed")
    if not check:
        generate(ROOT)
        return 0
    stale = find_stale()
    for path in stale:
        print(f"proto/{path} is out of date: run python proto/generate.py")
    return bool(stale)


if __name__ == "__main__":
    sys.exit(main())
