"""A language model of its own as a drafter: it reads tokens, and takes one pass for each draft."""
