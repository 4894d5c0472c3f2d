"""Reranking in the API of Cohere, Jina and vLLM, by a cross-encoder or by a decoder that answers yes or no."""
