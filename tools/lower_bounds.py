"""Print requirements that pin each dependency of the distribution, with all extras, to its declared lower bound.

A resolver's "lowest" strategy would silently select a later version if another package excluded the bound.
"""

import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

PYPROJECT = Path(__file__).parents[1] / "pyproject.toml"


def pin_to_lower_bound(requirement: Requirement) -> str:
    """Return a requirement that allows only the lowest version. Exit if the requirement has no lower bound."""
    for specifier in requirement.specifier:
        if specifier.operator == ">=":
            return str(requirement).replace(str(requirement.specifier), f"=={specifier.version}")
    sys.exit(f"the dependency {requirement} needs a lower bound of the form >=VERSION")


def main() -> None:
    """Run the command line."""
    project = tomllib.loads(PYPROJECT.read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    requirements = [Requirement(line) for group in groups for line in group]
    pins = {pin_to_lower_bound(requirement) for requirement in requirements if requirement.name != project["name"]}
    sys.stdout.writelines(f"{pin}\n" for pin in sorted(pins))


if __name__ == "__main__":
    main()
