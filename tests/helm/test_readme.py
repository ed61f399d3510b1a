"""The values table in the chart's README matches values.yaml."""

import pytest

from tests.helm.rendering import CHART
from tests.helm.values_table import BEGIN, END, table

pytestmark = pytest.mark.integration


def test_the_table_of_values_is_that_of_values_yaml(rewrite: bool) -> None:
    """After changing values.yaml, run with ``--rewrite``."""
    readme = CHART / "README.md"
    before, _, rest = readme.read_text().partition(BEGIN)
    _, _, after = rest.partition(END)
    wanted = f"{before}{BEGIN}\n{table()}\n{END}{after}"
    if rewrite:
        readme.write_text(wanted)
    assert readme.read_text() == wanted
