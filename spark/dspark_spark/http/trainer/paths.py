"""The paths of the trainer's routes, which a server without them knows too, to say how to get them."""

RPC_PATH = "/collective_rpc"
PAUSE_PATH = "/pause"
RESUME_PATH = "/resume"
IS_PAUSED_PATH = "/is_paused"
ABORT_PATH = "/abort_requests"
RESET_PATH = "/reset_prefix_cache"
TRAINER_PATHS = frozenset({RPC_PATH, PAUSE_PATH, RESUME_PATH, IS_PAUSED_PATH, ABORT_PATH, RESET_PATH})
