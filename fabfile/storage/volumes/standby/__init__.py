"""Give an application's volumes a standby, and move them to it. docs/development/standby.md describes the design."""
