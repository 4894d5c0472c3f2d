"""A `llama_context` that pools the hidden states of each sequence into one vector."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark.errors import DeviceFailedError
from dspark.models.engines.llama_cpp.library.binding import bind_short_call
from dspark.models.engines.llama_cpp.library.context import LlamaContext, TokenSpan
from dspark.models.engines.llama_cpp.library.model import LlamaWeights


class EmbeddingContext(LlamaContext):
    """A context for an embedding model. It keeps nothing between passes.

    A pass has at most `sequences` inputs and `max_tokens` tokens, of which `micro_batch_tokens` are computed at once.
    `pooling_type` is a value of `llama_pooling_type`.
    """

    def __init__(
        self, model: LlamaWeights, sequences: int, *, max_tokens: int, micro_batch_tokens: int, pooling_type: int
    ) -> None:
        super().__init__(
            model,
            sequences,
            max_tokens,
            max_tokens=max_tokens,
            max_outputs=max_tokens,
            embeddings=True,
            pooling_type=pooling_type,
            n_ubatch=micro_batch_tokens,
        )

    def embed(self, inputs: Sequence[Sequence[int]]) -> NDArray[np.float32]:
        """Run one forward pass, and return a vector for each input. It raises the same errors as `run`."""
        vectors = np.empty((len(inputs), self._model.state_size), np.float32)
        try:
            # llama.cpp pools only the tokens that are marked as outputs.
            self.run([TokenSpan(sequence, 0, ids, range(len(ids))) for sequence, ids in enumerate(inputs)])
            for sequence, vector in enumerate(vectors):
                pointer = bind_short_call("llama_get_embeddings_seq")(self._handle, sequence)
                if not pointer:
                    raise DeviceFailedError("a pass of llama.cpp has given no pooled vector")
                vector[:] = np.ctypeslib.as_array(pointer, vector.shape)
        finally:
            if self._memory:  # an encoder such as BERT has no KV cache
                for sequence in range(len(inputs)):
                    self.truncate(sequence)
        return vectors
