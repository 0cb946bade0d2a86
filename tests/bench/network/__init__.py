"""bench.network: the cost of the mesh, and many instances on one host."""
