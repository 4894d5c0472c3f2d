"""Reranking in the APIs of Cohere, Jina, vLLM and TEI, by a cross-encoder or by a decoder that answers yes or no."""
