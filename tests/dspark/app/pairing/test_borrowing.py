"""When start-up waits for a lender, with both machines in this process."""

from contextlib import closing
from copy import replace
from functools import partial

import pytest

from dspark.app.pairing import borrowing, lending, paired_machines
from dspark.app.pairing.network.guest import Connected
from dspark.app.pairing.network.store import PairingStore
from dspark.app.serving import placement
from dspark.errors import UserError
from dspark.models.engines.engine import AUTO_LAYERS
from dspark.models.engines.llama_cpp.rpc import servers, wire
from dspark.startup import memory, spread
from dspark.startup.memory_use import GIB
from dspark.startup.settings import JoiningOptions, LendOptions, ModelOptions, ParallelismOptions
from dspark_proto.join.messages import MEMORY
from dspark_proto.join.task import Task, TaskFile, TaskFilePiece
from tests.dspark.app.pairing.conftest import echo, run_pairings
from tests.support.processes import wait_until
from tests.support.tiny_gguf import write_gguf


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
def test_only_a_model_that_does_not_fit_waits_for_a_lender_that_was_here_before(
    machines, tmp_path, monkeypatch, capsys
):
    machine = ModelOptions(write_gguf(tmp_path / "model.gguf"), dtype="packed", threads=1, n_gpu_layers=AUTO_LAYERS)
    place, free = placement.place(ParallelismOptions()), [1 << 20]
    monkeypatch.setattr(memory, "free_memory", lambda device, total=False: free[0])
    monkeypatch.setattr(servers, "lenders", {})

    def described(host, **changes):
        return borrowing.describe(replace(machine, **changes), place, host, JoiningOptions())[0]

    with (
        lending.open_services(LendOptions(), machine) as unasked,
        lending.open_services(LendOptions(lend=True), machine) as services,
    ):
        host, drafter = machines.paired(guest_services=unasked)
        assert described(host) == machine
        drafter.guest.close()
        machines.first.set_allowed(machines.first.pairings()[0], [MEMORY])
        lender = machines.join(services=services)
        wait_until(lambda: MEMORY in host.guests[0].services)
        lender.guest.close()
        host.close()
        with closing(machines.host()) as host:
            assert (host.guests[0].address, described(host, n_gpu_layers=2).rpc) == (None, "")
            free[0] = GIB
            assert described(host) == machine
            free[0] = 1 << 20
            monkeypatch.setattr(
                borrowing, "say", lambda line: "waiting" in line and machines.join(services=services).next(Connected)
            )
            spread_over = described(host)
            servers.close_all()
            assert (spread_over.rpc, spread_over.n_gpu_layers) == (host.guests[0].name, 5)


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
def test_a_lent_gpu_gets_no_drafter_and_the_first_machine_says_what_it_does(machines, tmp_path, monkeypatch):
    machine = ModelOptions(write_gguf(tmp_path / "model.gguf"), dtype="packed", threads=1, n_gpu_layers=AUTO_LAYERS)
    said, divisions = [], iter([None, [0], [3]])
    monkeypatch.setattr(wire, "IS_RAM", 0)  # as a GPU
    monkeypatch.setattr(servers, "lenders", {})
    monkeypatch.setattr(spread, "divide", lambda *_: next(divisions))
    monkeypatch.setattr(borrowing, "say", said.append)
    monkeypatch.setattr(borrowing, "RETRY_INTERVAL_S", 0)
    with lending.open_services(LendOptions(lend=True), machine) as services:
        host, lender = machines.paired(guest_services=services)
        name, arguments = (
            host.guests[0].name,
            (machine, placement.place(ParallelismOptions()), host, JoiningOptions(lenders=1)),
        )
        assert borrowing.describe(*arguments)[0].rpc == ""
        assert borrowing.describe(*arguments)[0].rpc == name
        servers.close_all()
        host.set_task(Task(number=5, target="model", form="own"))
        told = [lender.next(Task)]
        lender.guest.close()
        told.append(machines.join(services=services).next(Task))
    assert [(task.form != "own", "this machine's GPU" in task.reason) for task in told] == [(True, True)] * 2
    for words in ("`dspark join --lend --device cpu`", "no lender is used", f"{name} can read and change the texts"):
        assert sum(words in line for line in said) == 1


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
def test_a_broken_lender_blocks_no_other_and_a_full_or_revoked_one_is_explained(machines, tmp_path, monkeypatch):
    def refuse(request):
        raise ConnectionRefusedError

    machine = ModelOptions(write_gguf(tmp_path / "model.gguf"), dtype="packed", threads=1, n_gpu_layers=AUTO_LAYERS)
    monkeypatch.setattr(servers, "lenders", {})
    monkeypatch.setattr(spread, "MAX_DRAFTER_RESERVE_BYTES", 1 << 20)
    third = PairingStore(tmp_path / "third")
    third.add("host", machines.first.public_key, "first")
    machines.first.set_allowed(machines.first.add("guest", third.public_key, "healthy"), [MEMORY])
    host, _ = machines.paired(guest_services={MEMORY: refuse})
    with lending.open_services(LendOptions(lend=True), machine) as services:
        healthy = machines.join(place=machines.place, store=third, services=services)
        wait_until(lambda: all(guest.services for guest in host.guests))
        assert (
            borrowing.describe(machine, placement.place(ParallelismOptions()), host, JoiningOptions(lenders=1))[0].rpc
            == "healthy"
        )
        servers.close_all()

        weights = TaskFile(name="a.gguf", size=9, pieces=(TaskFilePiece(offset=0, size=9, digest=bytes(32)),))
        host.set_task(Task(number=5, target="model", target_files=(weights,)))
        assert "RAM to the target" in healthy.next(Task).reason

        run_pairings(machines.first, "--deny-lend", "healthy")
        wait_until(lambda: not host.guests[0].allowed)
        with pytest.raises(servers.ServerUnreachableError, match="--allow-lend healthy"):
            servers.get_proxy("healthy")
        run_pairings(machines.first, "--revoke", "healthy")
        wait_until(lambda: len(host.guests) == 1)
        with pytest.raises(servers.ServerUnreachableError, match="is revoked: run `dspark pairings --invite`"):
            servers.get_proxy("healthy")


def test_a_missing_lender_is_explained_by_its_link(machines, monkeypatch):
    host, lender = machines.paired(guest_services={MEMORY: echo})
    name = host.guests[0].name
    monkeypatch.setattr(servers, "lenders", {name: partial(borrowing._open_rpc_stream, host, name)})
    lender.guest.close()
    wait_until(lambda: host.guests[0].address is None)
    with pytest.raises(servers.ServerUnreachableError, match="is away, because dspark was stopped there: run"):
        servers.get_proxy(name)

    machines.join()
    wait_until(lambda: host.guests[0].address)
    with pytest.raises(servers.ServerUnreachableError, match="has joined, but lends nothing: run"):
        servers.get_proxy(name)


def test_options_of_lending_that_cannot_be_had_name_the_remedy(tmp_path, monkeypatch):
    with (
        pytest.raises(UserError, match="--lenders 1: no machine is paired: add --invite"),
        paired_machines.listen(JoiningOptions(lenders=1)),
    ):
        pass
    with (
        pytest.raises(UserError, match="--lenders: give the --secret-file"),
        paired_machines.listen_with_secret(JoiningOptions(lenders=1), None),
    ):
        pass
    monkeypatch.setenv("DSPARK_LLAMA_CPP", "0")
    with (
        pytest.raises(UserError, match="--lend: DSPARK_LLAMA_CPP=0"),
        lending.open_services(LendOptions(lend=True), ModelOptions()),
    ):
        pass
    with pytest.raises(UserError, match="--secret-file is for `dspark join HOST --lend`"):
        lending.secret_store(LendOptions(secret_file=tmp_path), ["host"])
