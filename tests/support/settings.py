"""Builds the settings of a worker from flat keywords, each of which is the name of an option."""

from copy import replace
from dataclasses import fields

from dspark.models.engines.engine import ModelEngineOptions
from dspark.startup.settings import AnswerMemoryOptions, DraftingOptions, ModelOptions, WorkAhead, WorkerHttp
from dspark_proto.transports import Security
from dspark_workers.server import WorkerSettings


def worker_settings(endpoint, target, drafter, **keywords):
    """Return the settings of a worker whose sizes do not depend on the machine."""
    keywords = {"dtype": "fp32", "threads": 2, "max_context": 2048, "security": Security(), **keywords}
    keywords["work_ahead"] = WorkAhead(keywords.get("work_ahead", "auto"))

    def take(group, **given):
        return group(
            **{field.name: keywords.pop(field.name) for field in fields(group) if field.name in keywords}, **given
        )

    model = take(ModelOptions, target=target)
    engine_options = keywords.pop("engine_options", ModelEngineOptions())
    return WorkerSettings(
        endpoint=endpoint,
        model=model,
        engine_options=replace(
            engine_options, engine=model.engine, device=model.device, dtype=model.dtype, threads=model.threads
        ),
        drafter=drafter,
        drafting=take(DraftingOptions),
        remembering=take(AnswerMemoryOptions),
        http=take(WorkerHttp),
        **keywords,
    )
