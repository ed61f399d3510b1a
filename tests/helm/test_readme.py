"""The chart's README: its table of values is made of values.yaml."""

import pytest

from tests.helm.rendering import CHART
from tests.helm.values_table import BEGIN, END, table

pytestmark = pytest.mark.integration


def test_the_table_of_values_is_that_of_values_yaml(rewrite: bool) -> None:
    """Run with ``--rewrite`` after a change of values.yaml."""
    readme = CHART / "README.md"
    before, _, rest = readme.read_text().partition(BEGIN)
    _, _, after = rest.partition(END)
    wanted = f"{before}{BEGIN}\n{table()}\n{END}{after}"
    if rewrite:
        readme.write_text(wanted)
    assert readme.read_text() == wanted
