"""Define the KV keys and the messages that the operator and the agents exchange.

`keys` is the table of the keys, and `view` decodes their values. `calls` is the table of the programs that run on hosts.
`codec` converts messages to and from JSON. Most other modules have the messages of one subject.
Import from the modules directly: this file re-exports nothing, so that an agent loads only the types that it uses.
"""
