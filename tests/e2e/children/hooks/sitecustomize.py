"""Lets the contract test reach into every Python process of a server, by files in the folder `CONTRACT_FOLDER`.

- While `slow` exists, each forward pass of a verifier takes a tenth of a second longer, so that a stream lasts.
  The verifier then also creates `busy-PID`.
- Once `freeze-PID` exists, that process's engine or drafting loop blocks for ever. Its other threads go on.
- If `fail-spawn` exists, the next start of a process fails, and removes that file.

`CONTRACT_MEMORY_BYTES` is a limit on the memory that a process sees.
"""

import errno
import os
import sys
import threading
import time
from importlib.abc import MetaPathFinder
from importlib.machinery import PathFinder
from pathlib import Path

FOLDER = Path(os.environ["CONTRACT_FOLDER"])


def freeze_if_asked():
    if (FOLDER / f"freeze-{os.getpid()}").exists():
        threading.Event().wait()


def patch_engine(module):
    run_stage = module.Engine.run_stage

    def run_stage_with_faults(engine, *arguments):
        freeze_if_asked()
        if engine.stage.name == "VERIFY" and (FOLDER / "slow").exists():
            (FOLDER / f"busy-{os.getpid()}").touch()
            time.sleep(0.1)
        return run_stage(engine, *arguments)

    module.Engine.run_stage = run_stage_with_faults


def patch_worker(module):
    run_step = module.run_step

    def run_step_with_faults(*arguments):
        freeze_if_asked()
        run_step(*arguments)

    module.run_step = run_step_with_faults


def patch_memory(module):
    if limit := os.environ.get("CONTRACT_MEMORY_BYTES"):
        module.memory_limits = lambda: [int(limit)]


PATCHES = {
    "dspark_spark.engine.engine": patch_engine,
    "dspark_workers.server": patch_worker,
    "dspark.process.memory.host_memory": patch_memory,
}


class PatchingFinder(MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name not in PATCHES:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            PATCHES[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec


def fail_spawn_if_asked(event, arguments):
    if event == "subprocess.Popen" and (FOLDER / "fail-spawn").exists():
        (FOLDER / "fail-spawn").unlink()
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))


sys.meta_path.insert(0, PatchingFinder())
sys.addaudithook(fail_spawn_if_asked)
