"""The roles that a `dspark serve` process can play. Each larger role has a module with a function `run`.

`choice` picks the role from a `ServeRequest`. The roles that compute a model share their start, which is in `single`.
"""
