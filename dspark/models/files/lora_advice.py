"""The shared text of the errors that refuse a LoRA adapter, and tell the user to merge it into its base model."""

MERGING_GUIDE = "docs/guides/models.md#a-lora-adapter"
MERGE_FIRST = f"dspark has no adapters: merge yours into its base model, and name the result ({MERGING_GUIDE})"


def explain_gguf_merge(base: str = "BASE.gguf", adapter: str = "ADAPTER.gguf") -> str:
    """Return the remedy for an adapter in GGUF, which PEFT cannot read."""
    return (
        f"merge it into its base model with llama.cpp's `llama-export-lora -m {base} --lora {adapter} -o merged.gguf`, "
        f"and name merged.gguf ({MERGING_GUIDE})"
    )
