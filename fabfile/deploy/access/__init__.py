"""Deploy keys: their installation on the hosts, and the part of a deploy that differs for their holders."""
