"""The name under which a drafter's tokens are counted, and which `dspark status` and the metrics show."""

from pathlib import PureWindowsPath

IDENTITY_CHARACTERS = 6
_HUB_FOLDER_PREFIX = "models--"
_TRAINING_FOLDER = "checkpoint"


def label_drafter(location: str, draft_identity: str) -> str:
    """Return a label such as `my-drafter@3fa9c1`, which is the same on every host.

    The suffix is the end of the drafter's hash, and tells apart two checkpoints at the same path.
    """
    path = PureWindowsPath(location)  # it splits at both kinds of slash
    if hub_folder := next((part for part in path.parts if part.startswith(_HUB_FOLDER_PREFIX)), None):
        name = hub_folder.rpartition("--")[2]
    elif path.name == _TRAINING_FOLDER:  # every run of `dspark train` has one
        name = path.parent.name or path.name
    else:
        name = path.name
    return f"{name}@{draft_identity[-IDENTITY_CHARACTERS:]}"
