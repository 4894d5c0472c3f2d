"""An LLM server with lossless speculative decoding, whose drafter can run on another machine.

The names of the Python API are imported at their first use, because every process of dspark imports this module.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from dspark.process.installation import addons

__version__ = "0.11.0"
__all__ = [
    "LLM",
    "CompletionOutput",
    "RequestOutput",
    "SamplingParams",
    "StructuredOutputsParams",
    "TextPrompt",
    "TokensPrompt",
    "__version__",
]

_API_MODULES = {
    "LLM": "llm",
    "CompletionOutput": "outputs",
    "RequestOutput": "outputs",
    "SamplingParams": "params",
    "StructuredOutputsParams": "params",
    "TextPrompt": "params",
    "TokensPrompt": "params",
}

if TYPE_CHECKING:
    from dspark.offline.llm import LLM
    from dspark.offline.outputs import CompletionOutput, RequestOutput
    from dspark.offline.params import SamplingParams, StructuredOutputsParams, TextPrompt, TokensPrompt
else:

    def __getattr__(name: str) -> object:
        if name not in _API_MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"dspark.offline.{_API_MODULES[name]}"), name)

    def __dir__() -> list[str]:
        return [*globals(), *_API_MODULES]


addons.activate()
