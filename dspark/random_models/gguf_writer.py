"""Writes GGUF files, for the random models of `dspark bench random-model`, of the self-checks and of the tests.

It uses only the `gguf` library and none of dspark's parsing, so that dspark's reader can be tested with its files.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Format
from gguf import TokenType
from tokenizers.pre_tokenizers import ByteLevel

from dspark.models.files.stored_tensor import block_sizes
from dspark.models.text.gguf_vocabulary import GgufTokenizer

_UINT64_ARRAYS = ("ple.layer_multipliers", "ple.head_offsets", "ple.head_vocab_sizes")
"""The keys of Qwen4's n-gram hash, which llama.cpp accepts only as arrays of uint64."""


@contextmanager
def new_gguf(
    path: Path,
    architecture: str,
    sizes: Mapping[str, Any] | None = None,
    vocabulary: GgufTokenizer | None = None,
    **split: int,
) -> Iterator[gguf.GGUFWriter]:
    """Open a GGUF to which the caller adds tensors and keys, and write it when the block ends.

    `sizes` holds the keys that begin with the architecture's name, without that prefix. If the caller declares tensors
    with `declare_tensor`, only the header is written. `split` holds the writer's options for a model of several files.
    """
    with closing(gguf.GGUFWriter(path, architecture, **split)) as writer:  # type: ignore[arg-type]
        for key, value in (sizes or {}).items():
            value_type = gguf.GGUFValueType.UINT32 if type(value) is int else gguf.GGUFValueType.get_type(value)
            item_type = gguf.GGUFValueType.UINT64 if key in _UINT64_ARRAYS else None
            writer.add_key_value(f"{architecture}.{key}", value, value_type, item_type)
        if vocabulary is not None:
            _add_vocabulary(writer, vocabulary)
        yield writer
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        has_declared_tensors = any(info.tensor is None for info in writer.tensors[0].values())
        if has_declared_tensors:
            writer.write_ti_data_to_file()  # the tensors' names and shapes, without their data
        else:
            writer.write_tensors_to_file()


def stored_bytes(tensor_format: Format, shape: tuple[int, ...]) -> int:
    """Return the bytes that a tensor of this format and shape takes in a GGUF."""
    block_weights, block_bytes = block_sizes(tensor_format)
    return int(math.prod(shape) // block_weights * block_bytes)


def declare_tensor(writer: gguf.GGUFWriter, name: str, tensor_format: Format, shape: tuple[int, ...]) -> None:
    """Declare a tensor that is too large to hold in memory. The caller appends its bytes to the file."""
    writer.add_tensor_info(name, shape, np.dtype(np.float32), stored_bytes(tensor_format, shape), tensor_format)


def byte_vocabulary(
    extra_tokens: Mapping[TokenType, Sequence[str]],
    merges: Sequence[str],
    pre: str,
    bos: int | None,
    eos: int,
    chat: str = "",
) -> GgufTokenizer:
    """Return a byte-level BPE vocabulary: the 256 bytes, and then the tokens in `extra_tokens`, by type.

    `pre` names the pre-tokenizer, `bos` and `eos` are token ids, and `chat` is the chat template.
    """
    groups = [(TokenType.NORMAL, sorted(ByteLevel.alphabet())), *extra_tokens.items()]
    tokens = [text for _, texts in groups for text in texts]
    types = [token_type for token_type, texts in groups for _ in texts]
    return GgufTokenizer(tokens, list(merges), list(types), pre, chat, bos, eos)


def _add_vocabulary(writer: gguf.GGUFWriter, vocabulary: GgufTokenizer) -> None:
    """Add the tokenizer's keys. The library leaves out any that is an empty list or text."""
    writer.add_tokenizer_model(vocabulary.model)
    writer.add_tokenizer_pre(vocabulary.pre)
    writer.add_token_list(vocabulary.tokens)
    writer.add_token_types(list(map(int, vocabulary.token_types)))
    writer.add_token_merges(vocabulary.merges)
    writer.add_token_scores(vocabulary.scores)
    if vocabulary.bos_id is not None:
        writer.add_bos_token_id(vocabulary.bos_id)
    writer.add_eos_token_id(vocabulary.eos_id)
    writer.add_chat_template(vocabulary.chat_template)
