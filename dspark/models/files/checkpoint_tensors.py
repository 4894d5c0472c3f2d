"""Converts the tensors of a Hugging Face directory to the names and shapes that dspark's engines use (`shapes.py`)."""

from collections.abc import Iterator
from copy import replace

from dspark.models.config import DecoderConfig
from dspark.models.families.family import ModelFamily
from dspark.models.files import expert_tensors, ngram_table, quantized_tensors, tensor_names
from dspark.models.files.quantized_tensors import Located
from dspark.models.files.stored_tensor import StoredTensor, as_floats, from_floats

_ROUTER = "mlp.router.weight"
"""The MoE router is never rounded, or it would choose other experts than tensor-parallel ranks, which use fp32."""


def converted(
    family: ModelFamily,
    config: DecoderConfig,
    raw: Located,
    only: frozenset[str] | None = None,
    *,
    keeps_fp8: bool = False,
) -> Iterator[tuple[str, StoredTensor]]:
    """Yield the tensors under dspark's names. Matrices stay mapped from their files.

    `raw` has each tensor with its file, by its name in the checkpoint. `only` limits the result to these dspark names.
    """
    if config.ngrams:
        table_prefix = ngram_table.checkpoint_prefix(config.ngrams)
        raw = {name: entry for name, entry in raw.items() if not name.startswith(table_prefix)}  # it stays on disk
    for stored_name, whole in _read_and_stack_experts(family, raw, keeps_fp8).items():
        for name, extract in tensor_names.parts(stored_name, config, family.renamed).items():
            if only is None or name in only:
                tensor = extract(whole)
                if family.norm_offset and name.endswith("norm.weight") and not name.endswith(family.plain_norms):
                    tensor = from_floats(as_floats(tensor).reshape(tensor.shape) + family.norm_offset)
                if name.endswith(_ROUTER):
                    tensor = replace(tensor, packed_kind=None)
                yield name, tensor


def _read_and_stack_experts(family: ModelFamily, located: Located, keeps_fp8: bool) -> dict[str, StoredTensor]:
    """Return the tensors under the family's names, with all experts of a layer stacked into one tensor."""
    raw = dict(located)
    tensors = {}
    # gpt-oss stores MXFP4 experts as NAME_blocks and NAME_scales.
    for stem in [name.removesuffix("_blocks") for name in raw if name.endswith("_blocks")]:
        if f"{stem}_scales" in raw:
            (_, blocks), (_, scales) = raw.pop(f"{stem}_blocks"), raw.pop(f"{stem}_scales")
            tensors[stem] = expert_tensors.from_mxfp4(stem, [blocks, scales])
    tensors |= quantized_tensors.read_all(raw, keeps_fp8=keeps_fp8)
    if family.inputs_first:
        tensors = {name: expert_tensors.outputs_first(tensor) for name, tensor in tensors.items()}
    return expert_tensors.stacked(tensors)
