"""Helper that reads a metrics registry as Prometheus would."""

from prometheus_client.parser import text_string_to_metric_families

from durable_streams_cluster.telemetry.metrics import PREFIX, Metrics


def scrape(metrics: Metrics) -> dict[str, float]:
    """Return all samples, keyed by ``name{label=value}`` without the name prefix."""
    samples: dict[str, float] = {}
    for family in text_string_to_metric_families(metrics.render().decode()):
        for sample in family.samples:
            labels = ",".join(f"{name}={value}" for name, value in sorted(sample.labels.items()))
            samples[f"{sample.name.removeprefix(PREFIX)}{{{labels}}}"] = sample.value
    return samples
