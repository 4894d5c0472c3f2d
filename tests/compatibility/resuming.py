"""Today's training on a run that a release has stored."""

import shutil

import torch
from safetensors.torch import load_file

from dspark.training.run import TrainOptions, train
from dspark.training.trainer import read_state


def check_resumes(released_run, target, options, tmp_path):
    """Check that a run exports the same weights without another step, and can then take one more."""
    run = shutil.copytree(released_run, tmp_path / "run", ignore=shutil.ignore_patterns("checkpoint"))
    before = read_state(run / "training")
    train(TrainOptions(output=run, target=str(target), **options))
    exported, released = (load_file(one / "checkpoint" / "model.safetensors") for one in (run, released_run))
    torch.testing.assert_close(exported, released, rtol=0, atol=0)

    train(TrainOptions(output=run, target=str(target), **options | {"blocks": 960}))
    after = read_state(run / "training")
    assert (after["step"], after["log"][:-1]) == (before["step"] + 1, before["log"])
