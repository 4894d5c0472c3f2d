"""Tests an installed llama.cpp or torch in a child: `python -m dspark.app.installing.trial llama|torch cpu|gpu`.

If the add-on fails, the exit status is 1, and the last line of standard error says why.
"""

import os
import re
import sys

import numpy as np

from dspark import system
from dspark.errors import UserError
from dspark.process.installation import packages


def _try_llama(on_gpu: bool) -> None:
    from dspark.app.doctor import llama_check
    from dspark.models.engines.llama_cpp import library

    os.environ.pop(library.FOLDER_VARIABLE, None)  # test the installed libraries, and not the user's own build
    gpus = library.gpus()
    if on_gpu and not gpus:
        raise UserError("llama.cpp finds no GPU")
    devices: list[int | None] = [None, 0] if on_gpu else [None]  # None is the CPU
    for gpu in devices:
        for name, passed, differences in llama_check.run(gpu):
            if not passed:
                raise UserError(f"it computes {name} wrongly on the {'CPU' if gpu is None else 'GPU'}: {differences}")


def _try_torch(on_gpu: bool) -> None:
    import torch

    first_supported, first_unsupported = re.findall(r"[\d.]+", packages.TORCH)
    if not first_supported <= torch.__version__ < first_unsupported:  # torch's version compares as a version
        raise UserError(f"it is torch {torch.__version__}, and dspark needs {packages.TORCH}")
    if on_gpu and not torch.cuda.is_available():
        raise UserError(f"torch {torch.__version__} finds no GPU")
    matrix = np.random.default_rng(0).integers(-8, 8, (64, 64)).astype(np.float32)  # small integers add up exactly
    tensor = torch.from_numpy(matrix).to("cuda" if on_gpu else "cpu")
    if not np.array_equal((tensor @ tensor + 1).cpu().numpy(), matrix @ matrix + 1):
        raise UserError("torch computes a matrix product wrongly")


def main(name: str, device: str) -> None:
    system.disable_crash_reports()
    trial = _try_llama if name == "llama" else _try_torch
    try:
        trial(device == "gpu")
    except Exception as error:  # whatever a foreign library raises is the result of the trial
        sys.exit(str(error).partition("\n")[0] or repr(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
