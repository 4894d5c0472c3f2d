"""The names of the router's seats, and their lines in the configuration.

A seat is a server in each of two backends. In `replicas` it has no limit. In `slots` it has the limit and the weight
that its replica reports, and that backend has the queue. HAProxy cannot exempt a request from a server's limit, so
whatever must not wait takes the first.

HAProxy sets open files aside for every check, and prints an alert if the limit is too low for them. Under a low limit,
only the first seats therefore have checks in `slots`. A replica in a later seat is like one that reports no slots.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence

from dspark_spark.requests.load_protocol import UNREPORTED_WEIGHT, Probe, format_probe

SEATS = 256
"""The largest number of replicas behind one router."""
BACKEND = "replicas"
SLOTS_BACKEND = "slots"
SLOTS_BACKEND_ID = 100
STATE_FILE = "router.state"

_UNACKNOWLEDGED_DATA_LIMIT = " tcp-ut 15s" if sys.platform == "linux" else ""
"""The kernel sends no keepalive probe while it has such data. HAProxy 2.6 ignores this option in `default-server`."""
_NO_ADDRESS = "127.0.0.1:1"
"""HAProxy wants an address even for a disabled server, to which it never connects."""


def seat_name(seat: int) -> str:
    """Return the name of a seat's server. Seats count from 0, and HAProxy's server ids from 1."""
    return f"seat{seat + 1}"


def slot_name(seat: int) -> str:
    """Return the name of a seat's server in `SLOTS_BACKEND`."""
    return f"slot{seat + 1}"


def server_lines(
    backend: str,
    router_id: str,
    replicas: Mapping[int, str],
    dns_names: Sequence[str],
    family: str,
    reporting_seats: int = SEATS,
) -> Iterator[str]:
    """Yield a backend's servers. `replicas` has the HOST:PORT in each taken seat.

    In `SLOTS_BACKEND`, only the first `reporting_seats` have checks of their own.

    With `dns_names`, the seats are instead divided evenly among those, and HAProxy gives each address to one seat. It
    fills both backends from the same answer in the same order, so a seat has the same address in both.
    """
    for seat in range(SEATS):
        if dns_names:
            address = dns_names[seat % len(dns_names)]
            options = f" resolvers dns resolve-prefer {family} init-addr none"
        else:
            address = replicas.get(seat, _NO_ADDRESS)
            options = "" if seat in replicas else " disabled"
        name = seat_name(seat)
        if backend == SLOTS_BACKEND:
            name = slot_name(seat)
            if seat < reporting_seats:
                probe = format_probe(Probe(router_id, seat)).encode("unicode_escape").decode()
                options += f" agent-port {address.rpartition(':')[2]}"
                options += f' agent-send "{probe}"'
            else:
                options += f" no-check no-agent-check observe none track {BACKEND}/{seat_name(seat)}"
        yield f"server {name} {address} id {seat + 1}{options}{_UNACKNOWLEDGED_DATA_LIMIT}"


def render_free_seats(free_seats: Sequence[int]) -> str:
    """Return a file in the format of `show servers state` that turns off the agent checks of the free seats.

    HAProxy runs them even for a disabled server, and its configuration has no word for one that starts turned off.
    """
    stopped_and_disabled = "0 5"
    weights = f"{UNREPORTED_WEIGHT} {UNREPORTED_WEIGHT}"
    paused_health_check = "0 1 0 0 14"
    agent_check_turned_off = "18"
    no_further_settings = "0 1 - 1 - 0 0 - - 0"
    state = f"{stopped_and_disabled} {weights} {paused_health_check} {agent_check_turned_off} {no_further_settings}"
    backend = f"{SLOTS_BACKEND_ID} {SLOTS_BACKEND}"
    return "1\n" + "".join(f"{backend} {seat + 1} {slot_name(seat)} - {state}\n" for seat in free_seats)
