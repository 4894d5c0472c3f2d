"""The terminal client that `dspark run` and `dspark chat` share."""
