"""The endpoint of an embedding model. A server that generates text does not import it."""
