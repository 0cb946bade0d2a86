"""The gate, which serves deploy keys on every host, and the account through which they reach it."""
