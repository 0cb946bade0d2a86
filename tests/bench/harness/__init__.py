"""Run and measure the tools under comparison, and write the results to benchmarks/results.md."""
