"""Tracks the servers that `dspark serve` runs on this machine, and starts them as child processes."""
