"""Works out what a server tells dspark's own chat clients: how to sample, and whether its model is only a demo.

The advice changes no answer of the API. A client that follows it sends the sampling parameters in its requests.
The *demonstration* models are dspark's tiny defaults. The *catalog* is its built-in list of good models, with the
sampling that their makers recommend. Whatever the server's operator has set always wins.
"""

from copy import replace
from functools import partial

from dspark.app.serving import default_pair
from dspark.hub import catalog, family_names, short_names
from dspark.process.memory import host_memory
from dspark.startup import catalog_fit
from dspark.targets.generation_config import AUTO
from dspark_spark.chat.format_detection import default_variables
from dspark_spark.chat.reasoning_switches import probe_switches
from dspark_spark.chat.tools.template_adapter import render_or_empty
from dspark_spark.http.settings import ChatAdvice, EndpointSettings
from dspark_spark.requests.defaults import SamplingDefaults
from dspark_spark.requests.tokenizer import ServingTokenizer

FALLBACK_SAMPLING = {"temperature": 0.8, "top_k": 40, "top_p": 0.95, "min_p": 0.05}
"""llama.cpp's defaults. At the API's temperature of 1 without truncation, the same GGUF would seem worse here."""
DEMONSTRATION_SAMPLING = {"temperature": 0.2, "top_p": 0.9}
"""The sampling that the default model gets when `dspark serve` is started without a model."""


def advise(
    model_name: str, generation_config: str, defaults: SamplingDefaults, *, reasons_by_default: bool = True
) -> ChatAdvice:
    """Return the advice for a model. `model_name` is its own name, whatever --served-model-name says."""
    is_demonstration = model_name in (default_pair.TARGET, default_pair.EMBEDDED_NAME)
    note = _write_demonstration_note() if is_demonstration else None
    if generation_config != AUTO or defaults.is_sampling_chosen_by_operator:
        return ChatAdvice({}, note)
    if entry := _find_entry_with_sampling(model_name, defaults):
        # The operator's values always win. The model's own files win unless it is the catalog's repository.
        fixed_parameter_names = (
            defaults.operator_names if _is_catalog_repository(model_name, entry) else defaults.chosen_names
        )
        sampling = _omit_parameters(entry.sampling, fixed_parameter_names)
        if entry.sampling_without_reasoning is None:
            return ChatAdvice(sampling, note)
        sampling_by_reasoning = {
            "on": sampling,
            "off": _omit_parameters(entry.sampling_without_reasoning, fixed_parameter_names),
        }
        return ChatAdvice(sampling_by_reasoning["on" if reasons_by_default else "off"], note, sampling_by_reasoning)
    if defaults.is_sampling_chosen:
        return ChatAdvice({}, note)
    return ChatAdvice(DEMONSTRATION_SAMPLING if is_demonstration else FALLBACK_SAMPLING, note)


def is_reasoning_default(settings: EndpointSettings, tokenizer: ServingTokenizer) -> bool:
    """Return whether a server leaves reasoning on for a request that does not switch it."""
    variables = default_variables(settings.http.default_chat_template_kwargs)
    render = partial(render_or_empty, tokenizer, {"role": "user", "content": "hello"})
    switches = replace(
        probe_switches(render, tokenizer.template_source), defaults=variables, budget=settings.http.reasoning_budget
    )
    if (is_enabled := switches.is_enabled(None, {})) is not None:
        return is_enabled
    # The template decides, and copies of one model differ in that. A template without a switch counts as reasoning.
    prompt_on = render(**variables | dict.fromkeys(switches.names, True))
    prompt_off = render(**variables | dict.fromkeys(switches.names, False))
    return prompt_on == prompt_off or render(**variables) != prompt_off


def _find_entry_with_sampling(model_name: str, defaults: SamplingDefaults) -> catalog.CatalogModel | None:
    """Return the catalog's entry whose sampling applies to a model, or None.

    For the repository that the entry names, the entry outranks the model's files, which cannot have separate values for
    answers without reasoning. Any other copy of the model may have been tuned or edited, so that copy's values win.
    """
    entry = family_names.find_catalog_equivalent(model_name)
    if entry is None or not entry.sampling:
        return None
    return entry if _is_catalog_repository(model_name, entry) or not defaults.is_sampling_chosen else None


def _is_catalog_repository(model_name: str, entry: catalog.CatalogModel) -> bool:
    return model_name.partition(":")[0].lower() == entry.name.partition(":")[0].lower()


def _omit_parameters(sampling: dict[str, float], names: frozenset[str]) -> dict[str, float]:
    return {name: value for name, value in sampling.items() if name not in names}


def _write_demonstration_note() -> str:
    # Only the RAM counts, because measuring a GPU can take seconds, and would leave a CUDA context on it.
    model = catalog_fit.recommend(host_memory.free_bytes())
    if model is None:
        return "This model is a small demonstration. `dspark ls --suggest` shows whether a better one fits."
    note = (
        f"This model is a small demonstration. For better answers, try `dspark run {short_names.shortest_name(model)}` "
        f"({model.download_bytes / 1e9:.1f} GB), or see `dspark ls --suggest`."
    )
    if not model.has_run:
        note += f" That model is untested. {catalog.TESTED_ALTERNATIVE}"
    return note
