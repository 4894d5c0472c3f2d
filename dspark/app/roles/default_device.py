"""Puts a server that is given no `--device` on the GPU, if the engine `cuda` computes its model and the VRAM suffices.

Every other model stays where it would run without torch. That includes a GGUF, whose weights the engine would expand.
"""

from typing import TYPE_CHECKING

from dspark.app.serving import model_setup, process_setup
from dspark.errors import UserError
from dspark.models.engines.engine import AUTO, AUTO_LAYERS, CUDA
from dspark.process.installation import packages
from dspark.startup.settings import ModelOptions

if TYPE_CHECKING:
    from dspark.app.multi_model.fitting import TrialPlanner


def is_open(options: ModelOptions) -> bool:
    """Return whether this installation could use the engine `cuda`, and no option asks for another way to compute."""
    engine_options = process_setup.engine_options(options)
    # `--device cpu` and `--dtype` take away the automatic GPU layers.
    is_left_to_dspark = options.device == "cpu" and options.n_gpu_layers == AUTO_LAYERS
    has_other_engine = options.engine != AUTO or engine_options.needs_llama or engine_options.needs_packed
    has_other_format = options.dtype != "auto" or options.kv_cache_dtype != "auto"
    return is_left_to_dspark and not (has_other_engine or has_other_format) and packages.has_torch_for_gpu()


def takes_gpu(planner: TrialPlanner) -> bool:
    """Return whether the engine `cuda` computes the planner's model. Raises UserError if the GPU cannot hold it now."""
    from dspark.targets.source import GgufSource, locate

    try:
        if isinstance(locate(planner.options.target).source, GgufSource):
            return False
        target = model_setup.describe(planner.options)
    except UserError:
        return False  # a start on the CPU says what is wrong with the model, or serves it
    if target.engine.name != CUDA:
        return False
    planner.check_essential_fit(planner.choose_pair(target))
    return True
