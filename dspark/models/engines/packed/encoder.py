"""A BERT or RoBERTa encoder on dspark's CPU kernels. numpy looks up the embeddings, and one C call runs all layers.

Every matrix is converted to int16, whatever its file has (`dspark/native/step/encoder.h` says why), and is reordered
into *panels*, the kernels' interleaved SIMD layout. Tensors have their GGUF names.
"""

import math
from collections.abc import Mapping, Sequence
from copy import replace
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from dspark.models.config import ModelConfigError
from dspark.models.engines.packed.weights import AlignedBuffer, best_instructions
from dspark.models.files.encoder_files import EncoderConfig
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.text.pairs import TokenSequence
from dspark.native import step_library
from dspark.system import anonymous_memory

type Floats = NDArray[np.float32]

_INT16_BYTES = 2


def count_layer_bytes(config: EncoderConfig) -> int:
    """Return the memory of all layers' matrices."""
    return _INT16_BYTES * config.layers * config.hidden_size * (4 * config.hidden_size + 2 * config.intermediate_size)


class PackedEncoder:
    """A loaded encoder, which no longer needs its file. It is not thread-safe. The constructor raises ModelConfigError.

    With `first_tokens_only`, as for CLS pooling, the last layer computes only the first token of each input.
    """

    def __init__(
        self,
        config: EncoderConfig,
        tensors: Mapping[str, StoredTensor],
        *,
        first_tokens_only: bool = False,
        threads: int | None = None,
        instructions: str | None = None,
    ) -> None:
        native = step_library.library()
        assert native is not None
        self._native_encode = native.dspark_step_encode
        self._instruction_set = step_library.INSTRUCTIONS.index(instructions or best_instructions())
        self._threads = threads or step_library.threads()
        self._config = config
        self._scratch = AlignedBuffer(np.uint8)
        self._states = AlignedBuffer(np.float32)

        embedding = tensors["token_embd.weight"]
        with read_once(embedding.data):
            self._token_embeddings = replace(embedding, storage=embedding.data.copy())
        self._position_embeddings = _read_floats(tensors, "position_embd.weight")
        # A RoBERTa's table is made to begin with the padding token's row.
        if config.starts_after_padding:  # that row is all zeros, since training never updates it
            self._position_embeddings = np.pad(self._position_embeddings, ((1, 0), (0, 0)))
        elif config.padding_id is not None:
            self._position_embeddings = self._position_embeddings[config.padding_id :]
        self._token_types = np.zeros((1, config.hidden_size), np.float32)
        if "token_types.weight" in tensors:
            self._token_types = _read_floats(tensors, "token_types.weight").reshape(-1, config.hidden_size)

        self._packer = _Packer(config, tensors, step_library.PANEL_COLUMNS[self._instruction_set])
        self._args = step_library.EncoderArgs(
            layers=(step_library.EncoderLayer * config.layers)(*map(self._packer.pack_layer, range(config.layers))),
            embedding_norm=self._packer.pack_norm("token_embd_norm"),
            layer_count=config.layers,
            hidden_size=config.hidden_size,
            heads=config.heads,
            epsilon=config.epsilon,
            first_tokens_only=first_tokens_only,
        )
        self._packer.forget_file()

    def encode(self, inputs: Sequence[TokenSequence]) -> list[Floats]:
        """Return the last hidden states of each input, as [tokens, hidden]. They are valid until the next pass."""
        if not all(0 < len(sequence) <= self._config.max_context for sequence in inputs):
            raise ValueError("an input is empty, or longer than the encoder's context")
        first_rows = np.cumsum([0, *map(len, inputs)], dtype=np.int64)
        spans = list(pairwise(first_rows.tolist()))
        ids = np.concatenate([sequence.ids for sequence in inputs])
        states = self._states.take(len(ids) * self._config.hidden_size).reshape(len(ids), -1)
        states[:] = as_floats(StoredTensor(self._token_embeddings.kind, self._token_embeddings.data[ids], states.shape))
        for sequence, (begin, end) in zip(inputs, spans, strict=True):
            self._add_types_and_positions(sequence, states[begin:end])

        args = self._args
        args.states = self._states.address
        args.first_rows = first_rows.ctypes.data
        args.sequence_count = len(inputs)
        # The kernel returns 0, or the size of the larger scratch buffer that it needs.
        while needed_bytes := self._native_encode(self._instruction_set, args, self._threads):
            self._scratch.attach_as_scratch(args, needed_bytes)
        if args.first_tokens_only:
            return [states[row : row + 1] for row in range(len(inputs))]
        return [states[begin:end] for begin, end in spans]

    def _add_types_and_positions(self, sequence: TokenSequence, states: Floats) -> None:
        first_text_tokens = sequence.second_type_start or len(sequence)
        states[:first_text_tokens] += self._token_types[0]
        # A model with a single token type gives it to both texts.
        states[first_text_tokens:] += self._token_types[:2][-1]
        if (padding_id := self._config.padding_id) is None:
            states += self._position_embeddings[: len(sequence)]
        else:  # RoBERTa counts positions from its padding id on, and skips padding tokens
            is_counted = sequence.ids != padding_id
            states += self._position_embeddings[np.where(is_counted, np.cumsum(is_counted), 0)]


def _read_floats(tensors: Mapping[str, StoredTensor], name: str) -> Floats:
    tensor = tensors[name]
    with read_once(tensor.data):
        values = as_floats(tensor).reshape(tensor.shape)
    if not np.isfinite(values).all():
        raise ModelConfigError(f"{name} has values that are not finite: fetch the model again")
    return values


class _Packer:
    """Converts an encoder's tensors to the structures of the native pass, and owns their memory."""

    def __init__(self, config: EncoderConfig, tensors: Mapping[str, StoredTensor], panel_columns: int) -> None:
        self._config = config
        self._tensors = tensors
        self._panel_columns = panel_columns
        self._panels = np.frombuffer(anonymous_memory(count_layer_bytes(config), huge=True), np.int16)
        self._packed_count = 0
        self._vectors: list[Floats] = []

    def forget_file(self) -> None:
        self._tensors = {}

    def pack_layer(self, index: int) -> step_library.EncoderLayer:
        prefix = f"blk.{index}"
        query, key, value = (self._read_affine(f"{prefix}.attn_{part}") for part in "qkv")
        softmax_scale = 1 / math.sqrt(self._config.hidden_size // self._config.heads)
        weight, bias = (np.concatenate([q * softmax_scale, k, v]) for q, k, v in zip(query, key, value, strict=True))
        return step_library.EncoderLayer(
            qkv=self._pack_matrix(weight, bias),
            out=self._pack_matrix(*self._read_affine(f"{prefix}.attn_output")),
            up=self._pack_matrix(*self._read_affine(f"{prefix}.ffn_up")),
            down=self._pack_matrix(*self._read_affine(f"{prefix}.ffn_down")),
            attention_norm=self.pack_norm(f"{prefix}.attn_output_norm"),
            ffn_norm=self.pack_norm(f"{prefix}.layer_output_norm"),
        )

    def pack_norm(self, stem: str) -> step_library.LayerNorm:
        return step_library.LayerNorm(*map(self._store_vector, self._read_affine(stem)))

    def _read_affine(self, stem: str) -> tuple[Floats, Floats]:
        """Return the weight and the bias of a matrix or a norm."""
        weight = _read_floats(self._tensors, f"{stem}.weight")
        if f"{stem}.bias" not in self._tensors:
            return weight, np.zeros(len(weight), np.float32)
        return weight, _read_floats(self._tensors, f"{stem}.bias")

    def _pack_matrix(self, weight: Floats, bias: Floats) -> step_library.Int16Matrix:
        out_features, in_features = weight.shape
        norms = np.sqrt(np.square(weight, dtype=np.float64).sum(axis=1))
        scales = np.maximum(norms / step_library.MAX_QUANT_NORM, np.finfo(np.float32).tiny).astype(np.float32)
        quants = np.rint(weight / scales[:, None]).astype(np.int16)
        # A SIMD lane multiplies two adjacent int16 weights at once, so each pair is moved as one int32.
        pairs = quants.view(np.int32).reshape(-1, self._panel_columns, in_features // 2)
        panels = self._panels[self._packed_count : self._packed_count + quants.size]
        panels.view(np.int32)[:] = pairs.transpose(0, 2, 1).reshape(-1)
        self._packed_count += quants.size
        addresses = (panels.ctypes.data, self._store_vector(scales), self._store_vector(bias))
        return step_library.Int16Matrix(*addresses, out_features, in_features)

    def _store_vector(self, vector: Floats) -> int:
        """Keep a vector alive, and return its address."""
        self._vectors.append(np.ascontiguousarray(vector, np.float32))
        return self._vectors[-1].ctypes.data
