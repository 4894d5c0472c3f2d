"""Installs the add-ons, on request with `dspark install` or after an offer at the start of a server."""
