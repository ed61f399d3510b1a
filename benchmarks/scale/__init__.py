"""python -m benchmarks.scale: whether the design holds when it grows. The second table of README.md."""
