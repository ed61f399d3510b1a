"""The metrics reference.

It searches the source instead of scraping a server, because a scrape omits the metrics that do not apply at that
moment. import-linter confines ``prometheus_client`` to ``telemetry.metrics``, so every metric comes from its builders.
The Postgres connector, which is part of the SDK, lists its metrics in a table.
"""

import ast
from collections.abc import Iterator, Mapping

from durable_streams_client.postgres import metrics as postgres
from durable_streams_cluster.telemetry.metrics import PREFIX
from tools.docs.reference.markdown import code, from_plain, join, table
from tools.docs.reference.source import Module, describe, server_modules

_TYPES = {"counter": "counter", "gauge": "gauge", "histograms": "histogram", "family": "histogram"}
"""The metric type, by the name of its builder."""
_ADVICE = 'pass the name and the help as literals, or as f"prefix_{key}" and TABLE[key]'


def blocks() -> dict[str, str]:
    """Return the generated block of ``metrics.md``."""
    by_module = {module.name: rows for module in server_modules() if (rows := list(find_metrics(module)))}
    sections: dict[str, list[list[str]]] = {}
    for module, title in describe("metric-sections", by_module).items():
        sections.setdefault(title, []).extend(by_module[module])
    sections["Postgres Sync"] = [
        [code(postgres.PREFIX + metric.name), metric.type, code("slot"), from_plain(metric.help)]
        for metric in postgres.METRICS
    ]
    header = ["Name", "Type", "Labels", "Description"]
    return {"metrics": join(f"## {title}\n\n{table(header, sorted(rows))}" for title, rows in sections.items())}


def find_metrics(module: Module) -> Iterator[list[str]]:
    """Yield the name, type, labels and help of each metric that the module builds. Raises GenerationError."""
    module.require_direct_calls(_TYPES)
    for builder, call in module.calls({*_TYPES, "Metric"}):
        if builder not in _TYPES or len(call.args) < 2:
            module.reject(call, "use counter, gauge, histograms or Histogram.family, with positional arguments")
        labels = [module.constant(label) for label in call.args[3:]]
        if None in labels:
            module.reject(call, "pass the labels as literals")
        for name, help_text in _help_by_name(module, call).items():
            yield [
                code(PREFIX + name + ("_total" if builder == "counter" else "")),
                _TYPES[builder],
                ", ".join(code(str(label)) for label in labels),
                from_plain(help_text),
            ]


def _help_by_name(module: Module, call: ast.Call) -> Mapping[str, str]:
    match call.args[:2]:
        case ast.JoinedStr([ast.Constant(str(prefix)), ast.FormattedValue(key)]), ast.Subscript(source, index):
            helps = module.constant(source)
            if ast.dump(key) != ast.dump(index) or not isinstance(helps, Mapping):
                module.reject(call, _ADVICE)
            return {prefix + suffix: text for suffix, text in helps.items()}
        case _:
            name, text = map(module.constant, call.args[:2])
            if not isinstance(name, str) or not isinstance(text, str):
                module.reject(call, _ADVICE)
            return {name: text}
