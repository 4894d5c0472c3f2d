"""Works out what a server tells dspark's own chat clients: how to sample, and whether its model is a demonstration.

The advice changes no answer of the API. A client that follows it sends the sampling parameters in its requests.
"""

from __future__ import annotations

from dspark.app.serving import default_pair
from dspark.hub import catalog, short_names
from dspark.process import host_memory
from dspark.startup import catalog_fit
from dspark.targets.generation_config import AUTO
from dspark_spark.http.settings import ChatAdvice
from dspark_spark.requests.defaults import SamplingDefaults

FALLBACK_SAMPLING = {"temperature": 0.8, "top_k": 40, "top_p": 0.95, "min_p": 0.05}
"""llama.cpp's defaults. At the API's temperature of 1 without truncation, the same GGUF would seem worse here."""
DEMONSTRATION_SAMPLING = {"temperature": 0.2, "top_p": 0.9}
"""The values that the default model has when it is not named."""


def advise(model_name: str, generation_config: str, defaults: SamplingDefaults) -> ChatAdvice:
    """Return the advice for a model. `model_name` is its own name, whatever --served-model-name says."""
    is_demonstration = model_name in (default_pair.TARGET, default_pair.EARLIER_NAME)
    sampling = DEMONSTRATION_SAMPLING if is_demonstration else FALLBACK_SAMPLING
    if defaults.is_sampling_chosen or generation_config != AUTO:
        sampling = {}
    return ChatAdvice(sampling, _write_demonstration_note() if is_demonstration else None)


def _write_demonstration_note() -> str:
    # Only the RAM counts, because measuring a GPU can take seconds, and would leave a context on it.
    better = catalog_fit.recommend(host_memory.free_bytes())
    if better is None:
        return "This model is a small demonstration. `dspark ls --suggest` shows whether a better one fits."
    note = (
        f"This model is a small demonstration. For better answers, try `dspark run {short_names.name_to_type(better)}` "
        f"({better.download_bytes / 1e9:.1f} GB), or see `dspark ls --suggest`."
    )
    if not better.has_run:
        note += f" That model is untested. {catalog.TESTED_ALTERNATIVE}"
    return note
