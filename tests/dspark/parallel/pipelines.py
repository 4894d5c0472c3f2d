"""Pipeline stages as threads of the test, over real sockets, and tiny models that are deep enough for eight."""

from contextlib import contextmanager
from copy import replace
from types import SimpleNamespace

from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed.engine import PackedEngine
from dspark_spark.stages import follower
from dspark_spark.stages.pipeline import Pipeline
from tests.dspark.models.random_sources import source_of
from tests.dspark.parallel import families
from tests.dspark.parallel.threads import leading

LAYERS = 8


def deepen(config):
    """Return the config with `LAYERS` layers, of which three in four are recurrent or have a window, if any are."""
    is_usual = [layer % 4 != 3 for layer in range(LAYERS)]
    delta_layers = tuple(layer for layer in range(LAYERS) if is_usual[layer])
    return replace(
        config,
        layers=LAYERS,
        delta_net=config.delta_net and replace(config.delta_net, layers=delta_layers),
        windows=tuple(9 if usual else 0 for usual in is_usual) if config.windows else (),
        ngrams=config.ngrams and replace(config.ngrams, layer=2),
    )


FAMILIES = {name: deepen(config) for name, config in families.FAMILIES.items()}
FAMILIES["smollm3"] = replace(deepen(families.DENSE), unrotated_layers=(3, 7))
FAMILIES["muse-glimmer"] = replace(FAMILIES["muse-glimmer"], unrotated_layers=(3, 7))
FAMILIES["mistral"] = replace(deepen(families.DENSE), windows=(9,) * LAYERS)
FAMILIES["gemma3"] = replace(FAMILIES["gemma3"], image_attention="all_layers")
FAMILIES["gemma4"] = replace(FAMILIES["gemma4"], image_attention="window_layers")
FAMILIES["qwen3.5"] = replace(FAMILIES["qwen3.5"], mrope_section=(2, 1, 1))
FAMILIES["qwen4"] = replace(FAMILIES["qwen4"], mrope_section=(2, 1, 1))


def make_source(config, suppressed_ids=()):
    """Return a source of random weights that has no files."""
    tensors = list(families.tensors_of(config).items())
    fields = vars(source_of(config)) | {"stored": lambda: tensors, "suppressed_ids": lambda: suppressed_ids}
    return SimpleNamespace(**fields)


def open_engine(source, **options):
    return PackedEngine(source, ModelEngineOptions(threads=1, role="verifier", **options))


@contextmanager
def pipeline_of(stage_count, make_engine, local_size=None, **follower_options):
    """Yield the host's `Pipeline`. The other stages must end without an error when the block does."""

    def follow(group):
        follower.follow(group, make_engine(), **follower_options)

    with leading(stage_count, follow, backend="tcp") as group:
        yield Pipeline(group, local_size or stage_count)


def divide_evenly(layer_count, stage_count):
    return [
        range(layer_count * stage // stage_count, layer_count * (stage + 1) // stage_count)
        for stage in range(stage_count)
    ]
