"""A guest lends or computes only with the permission of the host's owner."""

from unittest import mock

import pytest

from dspark.app.pairing.compute.negotiations import GuestNegotiations
from dspark.app.pairing.compute.steps import DismissStep
from dspark.app.pairing.network.guest import Connected
from dspark_proto.join.messages import COMPUTE, DRAFTS, MEMORY
from dspark_proto.join.task import Task
from tests.dspark.app.pairing.conftest import echo, run_pairings, says_back
from tests.support.processes import wait_until

ALL_SERVICES = {DRAFTS: echo, MEMORY: echo, COMPUTE: echo}


def test_the_code_grants_what_the_guest_offers_with_it(machines):
    host, _ = machines.paired(guest_services={DRAFTS: echo, COMPUTE: echo})
    assert host.guests[0].services == (DRAFTS, COMPUTE)
    assert "may draft and compute," in run_pairings(machines.first).output


@pytest.mark.parametrize(("service", "verb"), [(MEMORY, "lend"), (COMPUTE, "compute")])
def test_a_later_offer_is_used_only_while_the_owner_allows_it(machines, caplog, service, verb):
    host, drafter = machines.paired(guest_services={DRAFTS: echo})
    drafter.guest.close()
    assert machines.join(services=ALL_SERVICES).next(Connected).denied_services == (MEMORY, COMPUTE)
    wait_until(lambda: host.guests[0].denied_services)
    (guest,) = host.guests
    assert guest.services == guest.last_services == (DRAFTS,)
    assert f"dspark pairings --allow-{verb} {guest.name}" in caplog.text
    with host.open(guest.key, service) as stream:
        assert not says_back(stream)

    run_pairings(machines.first, f"--allow-{verb}", guest.name)
    wait_until(lambda: host.guests[0].services == (DRAFTS, service))
    with host.open(guest.key, service) as stream, host.open(guest.key, DRAFTS) as drafts:
        assert says_back(stream)
        run_pairings(machines.first, f"--deny-{verb}", guest.name)
        wait_until(lambda: not says_back(stream))
        assert says_back(drafts)


def test_the_status_of_a_guest_that_may_no_longer_compute_does_not_blame_its_link(machines):
    host, _ = machines.paired(guest_services=ALL_SERVICES)
    (guest,) = host.guests
    negotiations = GuestNegotiations(mock.Mock(host=host), mock.Mock(), mock.Mock(), stops_drafting=True)
    facts = {}
    negotiations.roster.publish_in(facts)
    run_pairings(machines.first, "--deny-compute", guest.name)
    wait_until(lambda: host.guests[0].denied_services)
    negotiations.dismiss(DismissStep(guest.key, "lost", "the link between the machines has ended"))
    (status,) = facts["compute"]
    assert status["note"].endswith(f"withdrawn: `dspark pairings --allow-compute {guest.name}` grants it again")


@pytest.mark.parametrize("was_lending", [False, True])
def test_a_pairing_from_before_permissions_keeps_what_it_did_and_gains_nothing(machines, was_lending):
    offers = (DRAFTS, MEMORY) if was_lending else (DRAFTS,)
    host, joiner = machines.paired(guest_services=dict.fromkeys(offers, echo))
    joiner.guest.close()
    host.close()
    next(machines.first.folder.glob("*.permissions")).unlink()
    host = machines.host()
    for services in ({DRAFTS: echo}, ALL_SERVICES):
        joiner.guest.close()
        joiner = machines.join(services=services)
        joiner.next(Connected)
    wait_until(lambda: host.guests[0].denied_services)
    assert host.guests[0].services == offers
    assert machines.first.pairings()[0].allowed == offers[1:]


def test_damaged_permissions_allow_nothing(machines):
    host, _ = machines.paired(guest_services=ALL_SERVICES)
    next(machines.first.folder.glob("*.permissions")).write_text('["memory"')
    wait_until(lambda: host.guests[0].services == (DRAFTS,))


def test_a_permission_is_given_on_the_host(machines):
    machines.second.add("host", b"1" * 32, "desktop")
    assert "run the command there" in str(run_pairings(machines.second, "--allow-lend", "desktop").exception)


def test_an_exclusion_from_drafting_begins_and_ends_at_once(machines):
    host, joiner = machines.paired()
    host.set_task(Task(number=5, target="model"))
    host.exclude_from_drafting(host.guests[0].key, "it is a rank")
    host.exclude_from_drafting(host.guests[0].key, None)
    assert [joiner.next(Task).reason for _ in range(3)] == ["", "it is a rank", ""]
