"""How much memory a process has and may take, and how it uses huge pages and the garbage collector."""
