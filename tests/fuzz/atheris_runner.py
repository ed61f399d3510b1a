"""Run one target under atheris: ``python -m tests.fuzz.atheris_runner TARGET [LIBFUZZER_ARGUMENT ...]``."""

import sys

import atheris

with atheris.instrument_imports(include=["durable_streams_cluster"]):
    from tests.fuzz.targets import TARGETS


def main() -> None:
    program, name, *flags = sys.argv
    atheris.Setup([program, *flags], TARGETS[name].check)
    atheris.Fuzz()


main()
