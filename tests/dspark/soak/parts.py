"""The parts of the soak, as programs for the runner of `dspark chaos`.

Both make the checks of `--scenario endurance` on `--pair tiny`. This is what each loses, and what must then live to the
end and not grow:

- `stages`: one of two paired stages, as in `--scenario stages`; the server, and the other stage's `dspark join`, which
  is named `third`
- `replicas`: one of two replicas that `dspark launch` runs behind the router; the other replica, which is named
  `endpoint`, their shared worker, the router, the launcher and its agent

In `stages`, a fault is verified once the group has ended, and all three machines have then computed 500 tokens in a new
one. The process that holds a guest's layers ends with each group, and the server stops its local worker whenever a
guest takes over the drafting, so neither is checked. The server could hold the whole model, so the run does not cover a
model that fits no single machine.
"""

from copy import replace

from tests.dspark.soak.replica_cluster import SURVIVORS, running_replicas
from tests.dspark.soak.replica_faults import REPLICA_FAULTS
from tests.lab.chaos import programs
from tests.lab.chaos import run as runs
from tests.lab.chaos.process_names import ENDPOINT
from tests.lab.chaos.schedule import plan

REPLICAS = "replicas"


def plan_stages(options):
    """Return the program in which a server loses one of its two paired stages. The other is the machine `third`."""
    program = programs.stages(1, options.seconds, options.fault_every_s, options.seed)
    # The local worker is no survivor, because the server stops it whenever a paired machine takes over the drafting.
    return replace(program, mix=programs.ENDURANCE_MIX, survivors={ENDPOINT: 1, "third": 0})


def plan_replicas(options):
    """Return the program in which a router loses one of its two replicas."""
    faults = plan(list(REPLICA_FAULTS), 1, options.seconds, options.fault_every_s, options.seed)
    return programs.Program(
        faults,
        programs.ENDURANCE_MIX,
        options.seconds,
        survivors=SURVIVORS,
        extra_fault_kinds=REPLICA_FAULTS,
        hurries=False,  # the other replica would take a whole core for as long as one is frozen
    )


PARTS = {programs.STAGES: (plan_stages, runs.start_cluster), REPLICAS: (plan_replicas, running_replicas)}
"""Each part's functions that plan its program and start its processes."""
