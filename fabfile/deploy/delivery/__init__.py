"""Deliver the source archives, images and assets of services to the hosts."""
