"""The records agent, which points public DNS records at the healthy load balancers."""
