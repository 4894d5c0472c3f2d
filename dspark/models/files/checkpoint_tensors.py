"""Converts the tensors of a Hugging Face directory to the names and shapes that `shapes` defines."""

from collections.abc import Iterator
from dataclasses import replace

from dspark.models.config import DecoderConfig
from dspark.models.families.family import ModelFamily
from dspark.models.files import expert_tensors, ngram_table, quantized_tensors, tensor_names
from dspark.models.files.quantized_tensors import Located
from dspark.models.files.stored_tensor import StoredTensor, as_floats, from_floats

_ROUTER = "mlp.router.weight"
"""The small matrix that is never rounded. It would choose other experts than on ranks, which keep it in fp32."""


def converted(
    family: ModelFamily, config: DecoderConfig, raw: Located, only: frozenset[str] | None = None
) -> Iterator[tuple[str, StoredTensor]]:
    """Yield the tensors under dspark's names. Matrices stay mapped from their files."""
    if config.ngrams:
        table_prefix = ngram_table.checkpoint_prefix(config.ngrams)
        raw = {name: found for name, found in raw.items() if not name.startswith(table_prefix)}
    for stored_name, whole in _stacked(family, raw).items():
        for name, part in tensor_names.parts(stored_name, config, family.renamed).items():
            if only is None or name in only:
                tensor = part(whole)
                if family.norm_offset and name.endswith("norm.weight") and not name.endswith(family.plain_norms):
                    tensor = from_floats(as_floats(tensor).reshape(tensor.shape) + family.norm_offset)
                if name.endswith(_ROUTER):
                    tensor = replace(tensor, packed_kind=None)
                yield name, tensor


def _stacked(family: ModelFamily, located: Located) -> dict[str, StoredTensor]:
    """Return the tensors under the family's names, with all experts of a layer stacked into one tensor."""
    raw = dict(located)
    tensors = {}
    for stem in [name.removesuffix("_blocks") for name in raw if name.endswith("_blocks")]:
        if f"{stem}_scales" in raw:
            tensors[stem] = expert_tensors.from_mxfp4(stem, [raw.pop(stem + end)[1] for end in ("_blocks", "_scales")])
    tensors |= quantized_tensors.read_all(raw)
    if family.inputs_first:
        tensors = {name: expert_tensors.outputs_first(tensor) for name, tensor in tensors.items()}
    return expert_tensors.stacked(tensors)
