"""The names under which a run's processes appear in its samples and its result."""

ENDPOINT = "endpoint"
IMAGE_DECODER = "image decoder"
IMAGE_ENCODER = "image encoder"
LOCAL_WORKER = "local worker"
JOINED_MACHINE = "joined"
JOINED_WORKER = "joined worker"
