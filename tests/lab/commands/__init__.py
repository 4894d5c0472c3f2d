"""The commands that a checkout adds to `dspark`."""
