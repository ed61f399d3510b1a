"""The values table in the chart's README matches values.yaml."""

import pytest

from tests.helm.rendering import CHART
from tests.helm.values_table import BEGIN, END, table

pytestmark = pytest.mark.integration


def test_values_table_is_up_to_date(rewrite: bool) -> None:
    """After changing values.yaml, run with ``--rewrite``."""
    readme = CHART / "README.md"
    before, _, rest = readme.read_text().partition(BEGIN)
    _, _, after = rest.partition(END)
    expected = f"{before}{BEGIN}\n{table()}\n{END}{after}"
    if rewrite:
        readme.write_text(expected)
    assert readme.read_text() == expected
