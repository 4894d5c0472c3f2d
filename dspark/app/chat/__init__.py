"""Implements `dspark chat`, a terminal client of a running server."""
