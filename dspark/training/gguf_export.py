"""Writes a DSpark drafter as a GGUF of llama.cpp's architecture `dflash`, which `gguf_drafter` reads too.

It differs from what llama.cpp's converter writes in two ways that decide whether drafts are accepted:

- The drafter's own LM head is always kept.
- A GGUF has no key for the drafter's context limit, so it becomes a sliding window. Otherwise the drafter would attend
  over longer distances than it was trained on.
"""

import uuid
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Kind
from gguf import TokenType
from gguf.vocab import bytes_to_unicode

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.gguf_config import DRAFT_IDS, PREFIX
from dspark.drafters.blocks.gguf_drafter import gguf_name
from dspark.hub.model_files import CONFIGS, ModelFiles
from dspark.models.config import read_json
from dspark.models.engines.packed.quantize import convert_rows
from dspark.models.files.stored_tensor import from_floats
from dspark.native.step_library import BLOCK
from dspark.process.files.shared_files import replacing
from dspark.targets.outline import SourceOutline, TargetOutline, path_of


def write(
    path: Path, config: DrafterConfig, weights: Mapping[str, np.ndarray], draft_ids: np.ndarray, target: TargetOutline
) -> None:
    """Write the GGUF, with its matrices in Q8_0, in which a worker on a CPU computes them anyway.

    `weights` has the checkpoint's names. An embedding or LM head that is not among them is borrowed from the target.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    # The folder is the user's, where any fixed name may be taken.
    temporary = path.with_name(f"{path.name}.{uuid.uuid4().hex[:8]}.partial")
    with (
        replacing(path, temporary, fsync=True),
        closing(gguf.GGUFWriter(temporary, PREFIX.removesuffix("."))) as writer,
    ):
        writer.add_name(f"DSpark drafter for {target.name}")
        writer.add_file_type(gguf.LlamaFileType.MOSTLY_Q8_0)
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
        _add_sizes(writer, config)
        _add_attention(writer, config, target)
        _add_vocabulary(writer, config, target)
        for name, weight in weights.items():
            _add_tensor(writer, gguf_name(name, config), weight)
        if config.draft_vocab_size < config.vocab_size:
            writer.add_tensor(DRAFT_IDS, draft_ids.astype(np.int64))
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()


def _add_sizes(writer: gguf.GGUFWriter, config: DrafterConfig) -> None:
    writer.add_block_count(config.layers)
    writer.add_context_length(config.max_context)
    writer.add_embedding_length(config.hidden_size)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_layer_norm_rms_eps(config.rms_eps)
    writer.add_uint32(f"{PREFIX}block_size", config.block_rows)
    writer.add_bool(f"{PREFIX}sample_from_anchor", config.first_row == 0)
    writer.add_bool(f"{PREFIX}has_confidence_head", config.confidence_head)
    # A tap is a target layer's output. llama.cpp numbers it by the next layer, whose input it is.
    writer.add_array(f"{PREFIX}target_layers", [layer + 1 for layer in config.target_layer_ids])


def _add_attention(writer: gguf.GGUFWriter, config: DrafterConfig, target: TargetOutline) -> None:
    writer.add_head_count(config.heads)
    writer.add_head_count_kv(config.kv_heads)
    writer.add_key_length(config.head_dim)
    writer.add_value_length(config.head_dim)
    writer.add_causal_attention(bool(config.causal))
    writer.add_rope_freq_base(config.rope_theta)
    if _has_mrope(target):
        # llama.cpp then takes the target's positions, which jump at an image. With one section, this is plain RoPE.
        writer.add_rope_dimension_sections([config.head_dim // 2, 0, 0, 0])
    windows = config.windows or (config.reach or 0,) * config.layers
    if any(windows):
        writer.add_sliding_window(max(windows))
        writer.add_sliding_window_pattern([window > 0 for window in windows])


def _has_mrope(target: TargetOutline) -> bool:
    if isinstance(target, SourceOutline) and target.gguf is not None:
        container = target.gguf.container
        return bool(container.keys_under(f"{container.required('general.architecture')}.rope.dimension_sections"))
    fields = read_json(ModelFiles(path_of(target)).first_of(CONFIGS))
    fields = fields.get("text_config") or fields
    return "mrope_section" in (fields.get("rope_parameters") or fields.get("rope_scaling") or {})


def _add_vocabulary(writer: gguf.GGUFWriter, config: DrafterConfig, target: TargetOutline) -> None:
    """Add a byte-level vocabulary with the target's ids, whatever kind of tokenizer the target has.

    A drafter never tokenizes, but llama.cpp reads the mask token only from a file that has a vocabulary. The texts
    serve its log, and must be distinct.
    """
    tokenizer = target.tokenizer()
    pieces = [] if isinstance(tokenizer, bytes) else tokenizer.pieces
    characters = bytes_to_unicode()
    types_by_text: dict[str, TokenType] = {}
    for token in range(config.vocab_size):
        text = "".join(characters[byte] for byte in pieces[token]) if token < len(pieces) else ""
        if text and text not in types_by_text:
            types_by_text[text] = TokenType.NORMAL
        else:
            types_by_text[f"[token {token}]"] = TokenType.UNUSED  # no byte-level text has a space
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("default")
    writer.add_token_list(list(types_by_text))
    writer.add_token_types([int(token_type) for token_type in types_by_text.values()])
    writer.add_token_merges(["a b"])  # llama.cpp insists on the key, and the library writes no empty list
    writer.add_mask_token_id(config.mask_token_id)


def _add_tensor(writer: gguf.GGUFWriter, name: str, weight: np.ndarray) -> None:
    if weight.ndim == 2 and len(weight) > 1 and weight.shape[1] % BLOCK == 0:
        writer.add_tensor(name, convert_rows(from_floats(weight), Kind.Q8_0), raw_dtype=Kind.Q8_0)
    else:
        writer.add_tensor(name, weight)
