"""The subcommands that a checkout adds to `dspark bench`."""
