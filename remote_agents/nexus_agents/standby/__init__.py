"""Copy an application's standby volumes to a second host. docs/development/standby.md describes the design."""
