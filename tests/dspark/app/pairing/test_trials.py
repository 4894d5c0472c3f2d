"""What a server makes of the times of its passes, and what it measures of a guest. The engine is a mock."""

from unittest import mock

import pytest

from dspark.app.pairing.compute import negotiations, probes
from dspark.app.pairing.compute.pass_log import PassLog
from dspark.app.pairing.compute.probes import MachineSpeed, ProbedPassTimes
from dspark.app.pairing.compute.trials import LayoutTrials
from dspark.errors import UserError
from tests.dspark.app.pairing.layouts import SIZES, WHOLE_TIMES, make_machine, make_planner, willing_guest


@pytest.mark.parametrize("times", [ProbedPassTimes(0.22, 1.7), ProbedPassTimes(0.44, 3.4, reference_s=2.0)])
def test_the_gain_of_a_split_does_not_suffer_if_the_host_has_slowed_down(monkeypatch, times):
    monkeypatch.setattr(probes, "measure_speed", lambda threads: MachineSpeed(1, 1))
    access = mock.Mock(is_busy=False, unsplit_log=PassLog(), log=PassLog())
    access.call.side_effect = lambda function: function(None)
    access.time_passes.side_effect = [WHOLE_TIMES, times]
    monkeypatch.setattr(probes, "time_decode_passes", lambda target, token_counts: [(4, WHOLE_TIMES.decode_s)])
    trials = LayoutTrials(access, mock.Mock(), SIZES.work)
    trials.measure_link_and_host(mock.Mock(), is_first=True)
    layout = make_planner().plan_ranks(make_machine())
    assert trials.time_passes(layout).decode == pytest.approx(1.5, abs=0.02)

    guests = mock.Mock()
    trials.report_speedup(layout, guests, is_due=True)
    (_, remark), figures = guests.report_computing.call_args
    assert figures["decode_gain"] == pytest.approx(1.5, abs=0.02)
    assert f"an estimated {figures['turn_gain']:.2f} times as fast" in remark
    assert figures["chat_gain"] is None, "the gain of a pass is not that of an answer"


def test_a_blocked_port_does_not_pause_the_engine(monkeypatch):
    negotiation = mock.Mock(is_connected=False)
    negotiation.connect.side_effect = UserError("port 7782 cannot be reached")
    monkeypatch.setattr(negotiations, "GuestNegotiation", lambda *arguments, **options: negotiation)
    guests = mock.Mock()
    guests.host.guests = [willing_guest("laptop")]
    decisions = mock.Mock()
    measure_link_and_host = mock.Mock()
    negotiations.GuestNegotiations(guests, mock.Mock(), decisions, stops_drafting=True).measure(
        b"laptop", measure_link_and_host
    )
    measure_link_and_host.assert_not_called()
    reason = "port 7782 cannot be reached"
    decisions.on_failed.assert_called_once_with(mock.ANY, b"laptop", reason, has_paused_server=False)
