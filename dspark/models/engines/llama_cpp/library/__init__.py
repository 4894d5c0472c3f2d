"""All calls into llama.cpp. Importing this package loads neither the library nor its Python binding.

- `binding` loads llama-cpp-python, and looks up C functions.
- `cuda_runtime` loads NVIDIA's libraries for it, and `user_build` checks a llama.cpp that the user provides.
- `backends` lists the devices, including those of RPC servers.
- `model` loads weights.
- `context` runs a target's forward passes and manages its KV cache. `draft_context` does so for a drafter.
- `vocabulary` tokenizes, and `mtmd` encodes images.
"""

from dspark.models.engines.llama_cpp.library.backends import devices, gpus, serve_rpc
from dspark.models.engines.llama_cpp.library.binding import PINNED, SWITCH, cpu_features, obstacle, version
from dspark.models.engines.llama_cpp.library.context import MAX_SEQUENCES, ImageInput, LlamaContext, TokenSpan
from dspark.models.engines.llama_cpp.library.draft_context import CANDIDATE, NO_TOKEN, DraftContext
from dspark.models.engines.llama_cpp.library.model import LlamaWeights
from dspark.models.engines.llama_cpp.library.user_build import FOLDER_VARIABLE
from dspark.models.engines.llama_cpp.library.vocabulary import LlamaVocabulary, TokenAttribute
