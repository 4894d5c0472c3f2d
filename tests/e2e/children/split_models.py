"""Every set-up of a model that has parts in other processes. A part takes the place of a parent's child."""

from contextlib import suppress

import httpx

from dspark.random_models.tiny_pair import write_target
from tests.dspark.app.pairing.conftest import free_place
from tests.dspark.app.router.routers import free_port
from tests.e2e.children.parents import NO_DRAFTER, START_TIMEOUT_S, Parent, Stream, read_words
from tests.support.processes import wait_until


class SplitModel(Parent):
    """A server with these `options`, and a part whose command line has `part_word`."""

    options = ()
    part_word = "spark"
    may_answer = True

    def start(self):
        self.serve(self.pair.target, *self.list_options())

    def list_options(self):
        step_deadline = self.environment.get("DSPARK_PROGRESS_DEADLINE_S")
        return [NO_DRAFTER, *self.options, *([f"--step-deadline-s={step_deadline}"] if step_deadline else [])]

    def begin_request(self):
        self.stream = Stream(self.url, max_tokens=200)
        wait_until(self.list_event_times_s, START_TIMEOUT_S)

    def list_family(self):
        """Return the processes of all machines, as they get a signal when the whole home shuts down."""
        return self.list_processes_of(self.commands)

    def list_children(self):
        return [process for process in self.list_family() if self.is_part(read_words(process))]

    def is_part(self, words):
        return self.part_word in words

    def find_child(self):
        (part,) = self.list_children()
        return part

    @property
    def exit_status(self):
        return self.command.process.poll()


class LocalRanks(SplitModel):
    options = ("--tensor-parallel-size=2",)


class LocalStages(SplitModel):
    options = ("--pipeline-parallel-size=2",)


class UnrestartedRanks(SplitModel):
    options = ("--tensor-parallel-size=2", "--no-restart-group")


class Nodes(SplitModel):
    def start(self):
        group = ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}", *self.list_options()]
        self.dspark("serve", self.pair.target, *group, "--node-rank=1")
        self.serve(self.pair.target, *group)

    def is_part(self, words):
        return "--node-rank=1" in words


class PairedRank(SplitModel):
    options = ("--compute=ranks",)
    part_word = "dspark.app.pairing.compute.rank_main"

    def start(self):
        self.start_pair(self.pair.target)

    def start_pair(self, target, *words, **variables):
        listening = ["--port=0", "--shutdown-timeout=300", "--invite", f"--join-listen={free_place()}"]
        self.command = self.dspark("serve", target, *listening, *self.list_options(), *words, **variables)
        code = self.command.wait_for(r"dspark join (?:\S+ )?(\d+-[a-z-]+)")
        address = listening[-1].partition("=")[2]
        self.dspark("join", address, code, "--compute", DSPARK_PAIRINGS=str(self.folder / "guest"))
        self.url = self.command.wait_for(r"(?m)^ready: (\S+)")
        wait_until(self.is_serving, START_TIMEOUT_S, interval_s=0.2)

    def is_serving(self):
        """Return whether the guest computes."""
        with suppress(httpx.TransportError):
            facts = httpx.get(f"{self.url}/ready", trust_env=False, timeout=30).json()["engine"]
            return "group_epoch" in facts and [one["state"] for one in facts.get("compute", ())] == ["computing"]
        return False


class PairedStage(PairedRank):
    options = ("--compute=stages",)


class NeededRank(PairedRank):
    """The server's memory holds only a part of the model."""

    def start(self):
        sizes = {"head_dim": 32, "max_position_embeddings": 2048, "intermediate_size": 4096}
        target = write_target(self.folder / "large" / "target", scale=0.04, **sizes)
        memory_bytes = (target / "model.safetensors").stat().st_size
        self.start_pair(target, "--slots=1", "--max-context=2048", CONTRACT_MEMORY_BYTES=str(memory_bytes))
        assert "waiting for a second machine" in self.command.log


class NeededStage(NeededRank):
    options = ("--compute=stages",)


SPLIT_MODELS = {
    "local ranks": LocalRanks,
    "local stages": LocalStages,
    "--no-restart-group": UnrestartedRanks,
    "--nnodes": Nodes,
    "paired rank": PairedRank,
    "paired stage": PairedStage,
    "paired rank that the model needs": NeededRank,
    "paired stage that the model needs": NeededStage,
}
"""The set-ups, by the names of their rows in the manual."""
SPLIT_FAULTS = ("child killed", "child frozen", "SIGTERM to all")
