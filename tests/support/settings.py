"""Builds the settings of a worker or an HTTP endpoint from flat keywords, each of which is the name of an option."""

from dataclasses import fields

from dspark.models.engines.engine import ModelEngineOptions
from dspark.startup.settings import (
    AnswerMemoryOptions,
    DraftingOptions,
    HttpOptions,
    ModelOptions,
    WorkAhead,
    WorkerHttp,
)
from dspark_proto.transports import Security
from dspark_workers.server import WorkerSettings


def _take(group, keywords, **given):
    """Remove the group's fields from `keywords`, and return the group that has them."""
    names = keywords.keys() & {field.name for field in fields(group)}
    return group(**{name: keywords.pop(name) for name in names}, **given)


def endpoint_settings(**keywords):
    from dspark_spark.http import EndpointSettings  # a worker's test checks what it has imported

    http = _take(HttpOptions, keywords)
    return EndpointSettings(http, **keywords)


def worker_settings(endpoint, target, drafter, **keywords):
    """Return the settings of a worker whose sizes do not depend on the machine."""
    keywords = {"dtype": "fp32", "threads": 2, "max_context": 2048, "security": Security(), **keywords}
    keywords["work_ahead"] = WorkAhead(keywords.get("work_ahead", "auto"))
    model = _take(ModelOptions, keywords, target=target)
    engine_options = ModelEngineOptions(
        engine=model.engine, device=model.device, dtype=model.dtype, threads=model.threads
    )
    return WorkerSettings(
        endpoint=endpoint,
        model=model,
        engine_options=engine_options,
        drafter=drafter,
        drafting=_take(DraftingOptions, keywords),
        remembering=_take(AnswerMemoryOptions, keywords),
        http=_take(WorkerHttp, keywords),
        **keywords,
    )
