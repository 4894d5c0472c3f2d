"""The host's part in giving new weights to all pipeline stages. `ranks.reloading` has what every process does."""

from dspark.models.segments import Target
from dspark.targets.checkpoints import Checkpoint, CheckpointError
from dspark_spark.ranks import plans
from dspark_spark.ranks.reloading import PartLoader, name_first_refusal, try_staging
from dspark_spark.stages import messages
from dspark_spark.stages.relay import StageRelay


def reload_stages(relay: StageRelay, host_stage: Target, load_host_stage: PartLoader, checkpoint: Checkpoint) -> None:
    """Give all pipeline stages the checkpoint's weights, or else none of them. Raises CheckpointError."""
    group = relay.group
    plan = plans.ReloadWeights(str(checkpoint.folder), checkpoint.weights_digest)
    with group.together():
        group.heartbeats.expect_within(group.load_silence_s)
        wait_for_replies = relay.ask_all([plan] * (group.size - 1), messages.Staged, group.load_deadline_s)
        commit, host_refusal = try_staging(plan, checkpoint.engine, host_stage, load_host_stage)
        refusal = name_first_refusal(group, [host_refusal, *(reply.refusal for reply in wait_for_replies())])
        relay.tell_all(messages.EndReload(commits=not refusal))
        group.heartbeats.expect_within(group.step_deadline_s)
    if commit is None or refusal:
        raise CheckpointError(refusal)
    commit()
