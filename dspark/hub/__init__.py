"""Models on the Hugging Face hub: their names, the cache, and downloads of all or some of their bytes."""
