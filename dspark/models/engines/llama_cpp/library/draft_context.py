"""The `llama_context` of a drafter that reads a hidden state with each token, such as an MTP head, EAGLE-3 or DFlash.

An *output* is a token of a pass for which logits are computed. To save transfers, a GPU can select each output's top-k
logits itself.
"""

import ctypes
import weakref
from collections.abc import Sequence
from ctypes import c_bool, c_int32, c_void_p
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dspark.models.engines.footprint import DEFAULT_MICRO_BATCH_TOKENS
from dspark.models.engines.llama_cpp.library.binding import bind_short_call, find_symbol, load_api
from dspark.models.engines.llama_cpp.library.context import LlamaContext, LlamaEmbd, TokenSpan
from dspark.models.engines.llama_cpp.library.model import LlamaWeights
from dspark.models.segments import FINAL_NORM

NO_TOKEN = -1
"""The placeholder in a `TokenSpan` for a position that has only a hidden state."""
CANDIDATE = np.dtype([("id", np.int32), ("logit", np.float32)])
"""A token that the device has selected, with its logit."""


class DraftContext(LlamaContext):
    """A drafter's KV cache and forward passes.

    `target` is the context whose embedding, LM head or KV cache the drafter may read. `is_head` is for an MTP head or
    Gemma 4's drafter (its "assistant"), which give logits for only one token of each sequence.
    """

    def __init__(
        self,
        model: LlamaWeights,
        sequences: int,
        cells: int,
        *,
        max_tokens: int = DEFAULT_MICRO_BATCH_TOKENS,
        is_head: bool = False,
        is_causal: bool = True,
        target: LlamaContext | None = None,
    ) -> None:
        fields: dict[str, Any] = {
            "ctx_type": int(is_head),  # 1 is the type for MTP
            "ctx_other": target._handle if target else None,
            "n_ubatch": DEFAULT_MICRO_BATCH_TOKENS,  # not the target's value, which a head in its file would inherit
        }
        super().__init__(
            model, sequences, cells, max_tokens=max_tokens, max_outputs=sequences if is_head else max_tokens, **fields
        )
        self._target = target  # it must outlive this context
        load_api().llama_set_embeddings_nextn(self._handle, True, True)  # return hidden states, of the outputs only
        load_api().llama_set_causal_attn(self._handle, is_causal)
        symbol = find_symbol(load_api(), f"llama_batch_ext_set_embd_{'state' if is_head else 'token'}")
        self._attach_state = ctypes.PYFUNCTYPE(c_bool, c_void_p, c_int32, LlamaEmbd)(symbol)
        self._top_k = 0

    def select_top_k(self, count: int) -> None:
        """Let the device select the `count` highest logits of each output. A sequence may have one output per pass."""
        api = load_api()
        for sequence in range(self._declared_sequences):
            chain = api.llama_sampler_chain_init(api.llama_sampler_chain_default_params())
            weakref.finalize(self, api.llama_sampler_free, chain)
            api.llama_sampler_chain_add(chain, api.llama_sampler_init_top_k(count))
            api.llama_set_sampler(self._handle, sequence, chain)
        self._top_k = count

    def stop_selecting(self) -> None:
        """Make later passes give all logits again."""
        if self._top_k:
            for sequence in range(self._declared_sequences):
                load_api().llama_set_sampler(self._handle, sequence, None)
            self._top_k = 0

    def draft_logits(self, outputs: int) -> NDArray[Any]:
        """Return a row for each output of the last pass: the selected `CANDIDATE`s in any order, or else all logits."""
        if not self._top_k:
            return self.logits(outputs)
        indices = range(-outputs, 0)  # a negative index counts outputs, while a positive index counts tokens
        if bind_short_call("llama_get_sampled_candidates_count_ith")(self._handle, -1) != self._top_k:
            # A backend without a top-k operator has passed all logits through.
            logits = _read_rows(self._handle, "llama_get_logits_ith", indices, self._model.vocab_size)
            self.stop_selecting()
            return logits
        candidates = np.empty((outputs, self._top_k), CANDIDATE)
        candidates["id"] = _read_rows(self._handle, "llama_get_sampled_candidates_ith", indices, self._top_k)
        candidates["logit"] = _read_rows(self._handle, "llama_get_sampled_logits_ith", indices, self._top_k)
        return candidates

    def run_with_states(self, spans: Sequence[TokenSpan], states: NDArray[np.float32], *, encode: bool = False) -> None:
        """Run one forward pass with a row of `states` for each token. A token may be `NO_TOKEN`.

        With `encode`, the pass runs the drafter's encoder, which leaves the KV cache unchanged. It raises the same
        errors as `run`.
        """
        batch = self._batch
        states = np.ascontiguousarray(states, np.float32)
        index = 0
        position = (c_int32 * 4)()  # llama.cpp has four axes for M-RoPE
        embedding = LlamaEmbd(states.ctypes.data, 1, states.shape[1])
        add_token = bind_short_call("llama_batch_ext_add_token")
        add_without_token = bind_short_call("llama_batch_ext_add")
        set_position = bind_short_call("llama_batch_ext_set_pos")
        request_logits = bind_short_call("llama_batch_ext_set_output_logits")
        if len(states) != sum(len(span.tokens) for span in spans):
            raise ValueError(f"{len(states)} hidden states are not one for each token")
        bind_short_call("llama_batch_ext_clear")(batch)
        for sequence, start, tokens, outputs in spans:
            for position[0], token in enumerate(tokens, start):
                batch_index = add_token(batch, sequence, token) if token >= 0 else add_without_token(batch, sequence)
                if batch_index < 0 or not self._attach_state(batch, index, embedding):
                    raise ValueError(f"llama.cpp refuses token {token} with {embedding.width} values at index {index}")
                position[1] = position[2] = position[0]  # an entry without a token must give all axes of M-RoPE
                set_position(batch, index, position)
                embedding.data += states.strides[0]
                index += 1
            for output_index in outputs:
                request_logits(batch, index - len(tokens) + output_index, True)
        self._process(load_api().LLAMA_PROCESS_TYPE_ENCODE if encode else load_api().LLAMA_PROCESS_TYPE_DECODE)

    def prefill(self, spans: Sequence[TokenSpan], states: NDArray[np.float32]) -> None:
        """Add any number of tokens to the KV cache, in as many passes as that takes, and compute no logits."""
        entries = [(span.sequence, *entry) for span in spans for entry in enumerate(span.tokens, span.start)]
        for begin in range(0, len(entries), self.max_tokens):
            end = begin + self.max_tokens
            batch = [TokenSpan(sequence, position, (token,)) for sequence, position, token in entries[begin:end]]
            self.run_with_states(batch, states[begin:end])

    def states(self, outputs: int) -> NDArray[np.float32]:
        """Return the hidden states that the last pass gave with its logits, as a view of the library's memory."""
        return self.read_tap(FINAL_NORM, outputs)

    def use_head(self, number: int) -> None:
        """Select the MTP head for later passes, in a model that has one head for each draft position."""
        bind_short_call("llama_set_nextn_layer_offset")(self._handle, number)


def _read_rows(handle: Any, getter: str, indices: range, width: int) -> NDArray[Any]:
    get_row = bind_short_call(getter)
    return np.stack([np.ctypeslib.as_array(get_row(handle, index), (width,)) for index in indices])
