"""Where a process keeps its files, and how it writes them safely."""
