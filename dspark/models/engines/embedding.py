"""The interface of an embedding model or a cross-encoder (reranker), which each engine implements."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import AUTO, ModelEngineOptions
from dspark.models.files.target_source import TargetSource
from dspark.models.text.pairs import PairFormat, TokenSequence
from dspark.models.text.readout import SIGMOID

MAX_PASS_INPUTS = 32  # the most inputs in one forward pass

type Embed = Callable[[Sequence[TokenSequence]], NDArray[np.float32]]
"""A function that runs one forward pass, and returns a vector per input. A cross-encoder's vector holds one logit."""


class InputTokenizer(Protocol):
    """What an embedding server needs of a tokenizer."""

    vocab_size: int
    max_token_bytes: int  # an upper bound on the bytes of text that one token covers

    def encode(self, text: str, add_special: bool) -> list[int]: ...


class EmbeddingModel(ABC):
    """An embedding model or a cross-encoder whose weights are not loaded yet.

    The constructor only checks the files, and `load` reads the weights. Any method may raise ModelConfigError.
    """

    engine_name: str
    pooling: str
    stated_pooling: str | None
    """The pooling that the model's files specify. `pooling` is the one in use, which --pooling can override."""
    trained_context: int
    """The context length that the model was trained for, in tokens."""
    weight_bytes: int
    is_normalized = True
    """Whether the model's vectors are to be scaled to length 1."""
    is_cross_encoder = False
    score_activation = SIGMOID
    """The activation that a cross-encoder's files name for its logit."""
    can_quantize = False
    """Whether --quantization applies."""
    gpus: Sequence[EngineDevice] = ()

    def __init__(self, source: TargetSource, options: ModelEngineOptions, context_limit: int) -> None:
        self.source = source
        self._options = options
        self._context_limit = context_limit

    @property
    def max_context(self) -> int:
        """The most tokens of one input."""
        return min(self._context_limit, self.trained_context)

    @property
    @abstractmethod
    def pass_tokens(self) -> int:
        """The token budget of a pass with several inputs. An input that exceeds the budget runs in a pass alone."""

    @property
    @abstractmethod
    def ram_bytes(self) -> int:
        """An estimate of the RAM that the weights and the longest pass take."""

    @property
    @abstractmethod
    def kernels(self) -> str:
        """A description of the kernels that compute the model, which /version reports."""

    @abstractmethod
    def read_tokenizer(self) -> InputTokenizer: ...

    def read_pair_format(self) -> PairFormat | None:
        """Return the format that joins a cross-encoder's query and document, or None for an embedding model."""
        return None

    @abstractmethod
    def load(self) -> Embed:
        """Load the weights, and return the function that runs a pass."""

    def list_warnings(self) -> list[str]:
        """Return a warning for each option that has no effect, or makes vectors differ from the published model's."""
        options = self._options
        ignored_options = []
        if options.engine not in (AUTO, self.engine_name):
            ignored_options.append(f"--engine {options.engine}")
        if options.device != "cpu" and not self.gpus:
            ignored_options.append(f"--device {options.device}")
        if options.quantization != "none" and not self.can_quantize:
            ignored_options.append(f"--quantization {options.quantization}")
        warnings = [
            f"{option} does not apply to this model, which runs on {self.engine_name}" for option in ignored_options
        ]
        if self.stated_pooling not in (None, self.pooling):
            warnings.append(
                f"--pooling {options.pooling} replaces the {self.stated_pooling} pooling that this model names, which "
                "changes every vector: leave it out unless the model's files are wrong"
            )
        return warnings
