"""What the first machine and a joined one do over their paired link."""
