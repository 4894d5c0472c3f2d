"""The prompts of a /v1/completions request that has a `suffix`."""

from functools import partial

from dspark_spark.engine.api import SamplingParams
from dspark_spark.http.infill.fim_tokens import FimTokens, fim_prompt_budget
from dspark_spark.requests.errors import ContextOverflowError, bad_request
from dspark_spark.requests.prompts import Ids, check_size
from dspark_spark.requests.schema import CompletionRequest
from dspark_spark.requests.text_limit import TextLimit

MAX_PROMPTS_WITH_SUFFIX = 128
"""Every prompt copies the suffix, so the limit on a body does not bound their size."""


def fim_prompts(
    fim_tokens: FimTokens, fields: CompletionRequest, params: SamplingParams, max_prompts: int, max_context: int
) -> list[Ids]:
    """Return a fill-in-the-middle prompt for each text of `prompt`, which is the prefix. Raises ApiError 400."""
    if fields.echo:
        raise bad_request("echo: the answer does not continue a prompt that has a suffix; keep one of them", "echo")
    prefixes: object = [fields.prompt] if isinstance(fields.prompt, str) else fields.prompt
    max_prompts = min(max_prompts, MAX_PROMPTS_WITH_SUFFIX)
    if (
        not isinstance(prefixes, list)
        or not 0 < len(prefixes) <= max_prompts
        or not all(type(item) is str for item in prefixes)
    ):
        raise bad_request(f"prompt: with a suffix, give a string or a list of 1 to {max_prompts} strings", "prompt")
    budget = None
    suffix = fields.suffix or ""
    if fields.truncate_prompt_tokens is None:
        check_size(fim_tokens.tokenizer, (max(prefixes, key=len), suffix), max_context, "prompt")
        for text in (*prefixes, suffix):
            TextLimit(max_context).apply(text, partial(fim_tokens.tokenizer.encode_after, fim_tokens.form.prefix))
    else:
        budget = fim_prompt_budget(fields, params, max_context)
    prompts = []
    add_special = fields.add_special_tokens is not False
    in_steps = fields.truncate_prompt_tokens == -1
    for ids, _ in fim_tokens.prompts(prefixes, suffix, budget, add_special=add_special, in_steps=in_steps):
        if len(ids) >= max_context:
            raise ContextOverflowError(len(ids), max_context)
        prompts.append(ids)
    return prompts
