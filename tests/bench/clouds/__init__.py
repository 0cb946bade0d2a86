"""bench.clouds: stability and failover of three hosts in three clouds."""
