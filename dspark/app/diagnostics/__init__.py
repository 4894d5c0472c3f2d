"""Inspects running servers and workers, for `dspark status` and `dspark check`."""
