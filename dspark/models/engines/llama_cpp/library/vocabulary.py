"""Binds llama.cpp's tokenizer, for vocabularies that dspark's tokenizer cannot read.

A token's *spelling* is its text in the vocabulary, and its *piece* is the bytes that it decodes to.
"""

import ctypes
import weakref
from ctypes import c_int32, c_void_p
from enum import IntEnum
from pathlib import Path
from typing import Any

from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp.library.binding import bind_short_call, load_api
from dspark.models.engines.llama_cpp.library.model import LlamaWeights, load_model_file

_NO_DEVICES = (c_void_p * 1)()
"""An empty, null-terminated list of devices."""


class TokenAttribute(IntEnum):
    """The bits of `llama_token_attr` that dspark reads."""

    UNKNOWN = 1
    UNUSED = 2
    CONTROL = 8
    USER_DEFINED = 16
    LSTRIP = 128
    RSTRIP = 256


class LlamaVocabulary:
    """A GGUF's tokenizer, loaded without the weights. It is thread-safe. The constructor raises ModelConfigError."""

    def __init__(self, path: Path) -> None:
        api = load_api()
        model = load_model_file(path, vocab_only=True, devices=ctypes.addressof(_NO_DEVICES))
        weakref.finalize(self, api.llama_model_free, model)
        vocab = self._handle = api.llama_model_get_vocab(model)
        if api.llama_vocab_type(vocab) == api.LLAMA_VOCAB_TYPE_NONE:
            raise ModelConfigError(f"{path} has no tokenizer: convert the model again, with its vocabulary")
        self.size: int = api.llama_vocab_n_tokens(vocab)
        self.template = (api.llama_model_chat_template(model, None) or b"").decode(errors="replace")
        ids = {f"{name}_token": getattr(api, f"llama_vocab_{name}")(vocab) for name in ("bos", "eos", "pad", "sep")}
        self.named_ids: dict[str, int] = {name: token for name, token in ids.items() if token >= 0}
        """The ids of special tokens, by the names that chat templates use."""
        adds_bos = api.llama_vocab_get_add_bos(vocab) and "bos_token" in self.named_ids
        adds_eos = api.llama_vocab_get_add_eos(vocab) and "eos_token" in self.named_ids
        self.prefix_ids = [ids["bos_token"]] if adds_bos else []
        self.suffix_ids = [ids["eos_token"]] if adds_eos else []

    def attributes(self) -> list[int]:
        """Return the `TokenAttribute` bits of each token."""
        get_attribute = bind_short_call("llama_vocab_get_attr")
        return [get_attribute(self._handle, token) for token in range(self.size)]

    def spelling(self, token: int) -> str:
        return _spelling(self._handle, token)

    def pieces(self) -> list[bytes]:
        """Return the bytes of each token. A control token gives its spelling."""
        token_to_piece = bind_short_call("llama_token_to_piece")
        buffer = ctypes.create_string_buffer(16)
        pieces = []
        for token in range(self.size):
            while (count := token_to_piece(self._handle, token, buffer, len(buffer), 0, True)) < 0:
                buffer = ctypes.create_string_buffer(-count)
            pieces.append(ctypes.string_at(buffer, count))
        return pieces

    def end_tokens(self) -> list[tuple[int, str]]:
        """Return the id and spelling of each end-of-generation token, except the file separators of infill."""
        return _end_tokens(self._handle)

    def tokenize(self, text: str, *, control_tokens: bool = False) -> list[int]:
        """Return the token ids of a text. User-defined tokens are recognised even without `control_tokens`."""
        data = text.encode()
        capacity = 1 << (len(data) + 8).bit_length()
        while True:
            ids = (c_int32 * capacity)()
            count = load_api().llama_tokenize(self._handle, data, len(data), ids, capacity, False, control_tokens)
            if count >= 0:
                return list(ids[:count])
            capacity *= 2


def read_end_tokens(model: LlamaWeights) -> list[tuple[int, str]]:
    """Return what `LlamaVocabulary.end_tokens` does, for a model that is already loaded."""
    return _end_tokens(load_api().llama_model_get_vocab(model.handle))


def _spelling(vocab: Any, token: int) -> str:
    text: bytes = bind_short_call("llama_vocab_get_text")(vocab, token)
    return text.decode(errors="replace")


def _end_tokens(vocab: Any) -> list[tuple[int, str]]:
    api = load_api()
    is_end = bind_short_call("llama_vocab_is_eog")
    if api.llama_vocab_type(vocab) == api.LLAMA_VOCAB_TYPE_NONE:
        return []
    infill_separator_ids = {getattr(api, f"llama_vocab_fim_{name}")(vocab) for name in ("pad", "rep", "sep")}
    infill_separator_ids -= {api.llama_vocab_eos(vocab), api.llama_vocab_eot(vocab)}
    end_ids = (token for token in range(api.llama_vocab_n_tokens(vocab)) if is_end(vocab, token))
    return [(token, _spelling(vocab, token)) for token in end_ids if token not in infill_separator_ids]
