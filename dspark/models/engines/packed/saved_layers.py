"""Converts saved KV entries and states between the pipeline stages' separate parts and the whole target's format.

The prefix cache offloads (*saves*) them to host memory or disk. A `Saved` is a header and an array of bytes. A *shard*
is the `Saved` of one pipeline stage.

The saved bytes are a series of *sections*, such as all keys and then all values.
Within a section, the layers follow each other. So a section of the whole target is that section of each pipeline stage
in turn:

    stage 0    | keys 0 1 | values 0 1 |
    stage 1    | keys 2   | values 2   |
    whole      | keys 0 1 2 | values 0 1 2 |

Saved prefixes thus have one format, however the layers are divided among the stages.
"""

from collections.abc import Sequence

import numpy as np

from dspark.models import saved
from dspark.models.config import MAX_REPLAY_TOKENS, DecoderConfig
from dspark.models.engines.layer_ranges import slice_config
from dspark.models.engines.packed.saved_panels import SAVED_COLUMNS
from dspark.models.saved import Saved

_FLOAT_BYTES = 4
_TOKEN_BYTES = 4


class SavedLayers:
    """Joins and splits the shards of the pipeline stages whose layers are `stage_layers`.

    `layout` and `window` come from the whole target's `ModelDescription`. `number_bytes` is the size of one
    element of the KV cache. With `is_state`, the methods take a recurrent state or a sliding window instead of KV
    entries.
    """

    def __init__(
        self, config: DecoderConfig, stage_layers: Sequence[range], layout: str, number_bytes: int, window: int
    ) -> None:
        self.layout = layout
        self._stages = [slice_config(config, layers) for layers in stage_layers]
        self._number_bytes = number_bytes
        self._window = window

    def join(self, shards: Sequence[Saved], *, is_state: bool) -> Saved:
        """Return what the whole target would have saved. It gets the last shard's header.

        Raises ValueError unless `fits` holds for each shard.
        """
        sizes = self._list_sizes(shards[-1], is_state)
        sections = [saved.split(data, stage_sizes) for (_, data), stage_sizes in zip(shards, sizes, strict=True)]
        ordered_parts = [part for section in zip(*sections, strict=True) for part in section]
        return [shards[-1][0], saved.concatenate(ordered_parts)]

    def fits(self, index: int, shard: Saved, last_shard: Saved, *, is_state: bool) -> bool:
        """Return whether the shard of stage `index` has the header and the size that the last stage's shard implies."""
        if len(shard) != len(last_shard) or not np.array_equal(shard[0], last_shard[0]):
            return False
        return shard[1].nbytes == sum(self._list_sizes(last_shard, is_state)[index])

    def split(self, whole: Saved, *, is_state: bool) -> list[Saved]:
        """Return what each pipeline stage would have saved. Raises ValueError unless this target has saved `whole`."""
        sizes = self._list_sizes(whole, is_state)
        header, data = whole
        parts = saved.split(data, [size for section in zip(*sizes, strict=True) for size in section])
        stage_count = len(sizes)
        return [[header, np.concatenate(parts[index::stage_count])] for index in range(stage_count)]

    def _list_sizes(self, copy: Saved, is_state: bool) -> list[list[int]]:
        """Return the bytes of each section of each pipeline stage, for the positions in the header of `copy`."""
        is_window = is_state and self._window > 0
        start, end, *_ = saved.decode_header(copy, 3 if is_window else 2)
        is_recurrent = is_state and not is_window
        if not 0 <= start <= end or (is_recurrent and end - start > MAX_REPLAY_TOKENS):
            raise ValueError(f"positions {start} to {end} were saved, which this cache cannot have")
        if is_recurrent:
            return [_list_state_sizes(stage, start, end) for stage in self._stages]
        return [self._list_row_sizes(stage, start, end, in_rings=is_window) for stage in self._stages]

    def _list_row_sizes(self, stage: DecoderConfig, start: int, end: int, *, in_rings: bool) -> list[int]:
        """Return the bytes of the keys, the values, their scales, and an indexer's raw keys and block keys."""
        indexer = None if in_rings else stage.indexer
        unit_positions = indexer.block_tokens if indexer else SAVED_COLUMNS
        count = end + -end % unit_positions - (start - start % unit_positions)
        layers = stage.kv_layers(self._window > 0, in_rings=in_rings)
        key_bytes = count * self._number_bytes * sum(layer.kv_heads * layer.head_dim for layer in layers)
        scale_count = 2 * sum(layer.kv_heads for layer in layers) if self._number_bytes == 1 else 0
        sizes = [key_bytes, key_bytes, count * scale_count * _FLOAT_BYTES]
        if indexer:
            indexed_layers = sum(1 for layer in layers if layer.kv_heads)
            raw_bytes = count * indexed_layers * indexer.head_dim * max(2, self._number_bytes)
            sizes += [raw_bytes, raw_bytes // indexer.block_tokens]
        return sizes


def _list_state_sizes(stage: DecoderConfig, state_position: int, position: int) -> list[int]:
    """Return the bytes of the states, of the inputs of each position that is saved with them, and of the n-grams."""
    delta_net = stage.delta_net
    if delta_net is None:
        raise ValueError("a state was saved, which this model does not have")

    def count_rows(history_positions: int) -> int:
        return position - max(0, state_position - history_positions)

    layer_count = len(delta_net.layers)
    state_bytes = _FLOAT_BYTES * layer_count * delta_net.value_heads * delta_net.key_dim * delta_net.value_dim
    input_bytes = _FLOAT_BYTES * layer_count * (delta_net.channels + 2 * delta_net.value_heads)
    ngram_bytes = 0
    if ngrams := stage.ngrams:  # only one layer has them
        ngram_bytes = _FLOAT_BYTES * stage.residual_width * count_rows(ngrams.ring_rows - MAX_REPLAY_TOKENS)
        ngram_bytes += _TOKEN_BYTES * count_rows(ngrams.ring_tokens - MAX_REPLAY_TOKENS)
    return [state_bytes, *[input_bytes] * count_rows(delta_net.convolution - 1), ngram_bytes]
