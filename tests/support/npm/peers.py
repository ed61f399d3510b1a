"""The replacement of pinned versions with others that the peer dependencies of the JavaScript package allow."""

import re
from collections.abc import Callable, Mapping

CARET_RANGE = re.compile(r"\^(\d+\.\d+\.\d+)")
PIN = re.compile(r"(?:npm:(?P<package>.+)@)?(?P<version>\d+\.\d+\.\d+)")

VersionSelector = Callable[[str, str], str]
"""A function that takes a package and the lower bound of a caret range, and returns a version in that range."""


def lower_bounds(version_range: str) -> list[str]:
    """Return the lowest version of each alternative in a range such as ``^6.0.0 || ^7.0.0``."""
    bounds = []
    for alternative in version_range.split(" || "):
        match = CARET_RANGE.fullmatch(alternative)
        if match is None:
            raise ValueError(f"cannot find the lower bound of {alternative!r}: use the form ^X.Y.Z")
        bounds.append(match[1])
    return bounds


def parse_pin(name: str, pin: str) -> tuple[str, str]:
    """Return the package and the version of a dependency, which may be an alias such as ``npm:ai@7.1.5``."""
    match = PIN.fullmatch(pin)
    if match is None:
        raise ValueError(f"the dependency {name} needs an exact version, but has {pin!r}")
    return match["package"] or name, match["version"]


def replace_pins(pins: Mapping[str, str], peers: Mapping[str, str], select: VersionSelector) -> dict[str, str]:
    """Replace the pinned version of each peer with the version that ``select`` returns for its release series.

    An alias outside the peer range keeps its version. It installs an old release for tests without our adapters.
    """
    replaced = dict(pins)
    for name, pin in pins.items():
        package, version = parse_pin(name, pin)
        if package not in peers:
            continue
        bounds = {_series(bound): bound for bound in lower_bounds(peers[package])}
        if _series(version) in bounds:
            replaced[name] = pin.removesuffix(version) + select(package, bounds[_series(version)])
        elif name == package:
            raise ValueError(f"{package} is pinned to {version}, which is outside its peer range {peers[package]!r}")
    return replaced


def select_lowest(_package: str, lower_bound: str) -> str:
    """Return the lowest version that ``^lower_bound`` allows."""
    return lower_bound


def _series(version: str) -> str:
    """Return the part of a version that a caret range fixes: up to its first number that is not zero."""
    return re.sub(r"([1-9]\d*).*", r"\1", version)
