"""Serves several models on one port: `dspark serve --all-models`.

The *gateway* is the process that owns the port. It checks keys and limits, and forwards each request to the *model
server* that the request names. That is an ordinary `dspark serve`, which runs as a child while its model is loaded.
"""
