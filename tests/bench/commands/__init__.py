"""bench.commands: the time of each command that an operator uses in a normal month."""
