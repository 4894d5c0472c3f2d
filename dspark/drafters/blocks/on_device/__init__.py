"""Block drafters on a GPU: their proposers, and the rounds in which a worker drives those."""
