"""Sends a request on to another server, and passes its answer back. The gateway and the router both do that."""
