"""Maps the layers of a DSpark or DFlash drafter onto the decoder layers of dspark's packed (CPU) engine.

The drafter's layers are Qwen3's or Gemma 4's, which the engine already has, so they need only a config and a few
renamed tensors. Two things that no target has are filled in afterwards: DFlash 2's convolutions, and the attention mask
of a *block*, which is the draft positions that one pass computes together.
"""

from copy import replace

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.models.config import DecoderConfig
from dspark.models.engines.packed.cache import PackedCache
from dspark.models.engines.packed.network import PackedNetwork
from dspark.models.engines.packed.rings import PackedRings
from dspark.native.step_library import BlockConvolution

_GEMMA_NAMES = {
    "post_attention_layernorm.weight": "attention_output_norm.weight",
    "pre_feedforward_layernorm.weight": "post_attention_layernorm.weight",
    "post_feedforward_layernorm.weight": "mlp_output_norm.weight",
    "layer_scalar": "layer_scalar.weight",
}
"""The engine's name for each tensor of a Gemma layer that the checkpoint names differently."""


def decoder_config(config: DrafterConfig) -> DecoderConfig:
    """Return the config of the decoder that computes a drafter's blocks."""
    return replace(
        config.decoder,
        windows=config.windows,
        ring_spare_tokens=config.block_rows,
        embedding_scale=config.embedding_scale,
        logit_scale=config.logit_multiplier,
        logit_cap=config.logit_cap or 0.0,
        gelu=config.gemma,
        output_norms=config.gemma,
        unscaled_scores=config.gemma,
        value_norm=config.gemma,
        layer_scalars=config.gemma,
        values_from_keys=config.values_from_keys,
    )


def engine_name(config: DrafterConfig, name: str) -> str:
    """Return the name under which the engine looks for a tensor of the checkpoint."""
    if not (config.gemma and name.startswith("layers.")):
        return name
    _, layer, within_layer = name.split(".", 2)
    return f"layers.{layer}.{_GEMMA_NAMES.get(within_layer, within_layer)}"


def complete_layers(network: PackedNetwork, config: DrafterConfig) -> None:
    """Give each layer of the network its attention mask, and its convolutions if the drafter has any."""

    def pack_convolution(prefix: str) -> BlockConvolution:
        assert config.convolution is not None
        return BlockConvolution(
            projection=network.panels.matrix(f"{prefix}.kernel_projection.weight", int8_activations=True),
            base=network.vector(f"{prefix}.base_kernel"),
            kernel_size=config.convolution.rows,
            group_size=config.convolution.group,
        )

    for index, layer in enumerate(network.layers):
        layer.non_causal = index not in config.causal
        layer.anchored_window = not config.window_slides
        if config.convolution:
            layer.attention_convolution = pack_convolution(f"layers.{index}.attention_conv")
            layer.ffn_convolution = pack_convolution(f"layers.{index}.mlp_conv")


class BlockCache(PackedCache):
    """A drafter's KV cache, in which a layer with a sliding window keeps only that window and one block.

    Unlike a target's ring buffers, these need no tracking of rollbacks. A context only grows, and a block overwrites
    only positions that have left the window.
    """

    def __init__(self, config: DecoderConfig, slots: int, length: int, *, columns: int) -> None:
        super().__init__(config, slots, length, columns=columns, window=max(config.windows, default=0))
        self._rings = self.states if isinstance(self.states, PackedRings) else None
        self.states = None  # This turns off the base class's tracking of rollbacks.
        self.max_extension = self._rings.rows.length if self._rings else self.length
        """The most positions of a slot that one pass may write. More would race for the same entries of a ring."""

    def commit_memory(self, slot: int, end: int) -> None:
        super().commit_memory(slot, end)
        if self._rings:
            self._rings.rows.commit_memory(slot, end)

    def free_slot(self, slot: int, keep: int = 0) -> None:
        super().free_slot(slot, keep)
        if self._rings and not keep:
            self._rings.free(slot)
