"""Benchmarks: speed relative to other tools, and recovery times after faults.

They run on the lab through the `bench.*` commands in tests/commands/bench.py; pytest does not collect them. Their unit tests
are in tests/unit/bench.

backup, deploy                              one benchmark each
balancer/, change/, clouds/, failover/,
network/                                    one benchmark each; start reading at `benchmark.py`
harness/                                    measurement, statistics, reports, and the tools under comparison
lab/                                        control of the lab's hosts
"""
