"""Forwards an HTTP request to another server, and relays its answer, for the router and the multi-model server."""
