"""Lists and changes the stored pairings for `dspark pairings`.

A *pairing* is the record of a trusted machine: a server that this machine joins (a *host*), or a machine that joins
this server (a *guest*). A running server or `dspark join` notices a change within a second.
"""

import json
from collections.abc import Sequence

from dspark.app.pairing.network import permissions
from dspark.app.pairing.network.guest import tell_revoked
from dspark.app.pairing.network.store import Pairing, PairingStore, fingerprint
from dspark.errors import UserError


def set_permission(store: PairingStore, name: str, service: str, *, is_allowed: bool) -> None:
    """Grant or withdraw the permission of the guest `name` for a service. Raises UserError."""
    option = f"--{'allow' if is_allowed else 'deny'}-{permissions.VERBS[service]}"
    guests = [pairing for pairing in _find_by_name(store, name, option) if pairing.role == "guest"]
    if not guests:
        raise UserError(f"{option} {name}: this machine joins {name}, whose owner decides that: run the command there")
    for guest in guests:
        allowed_services = set(guest.allowed)
        store.set_allowed(guest, allowed_services | {service} if is_allowed else allowed_services - {service})


def revoke(store: PairingStore, name_or_key: str) -> str:
    """Revoke the pairings with a machine, and return the message for the user. Raises UserError."""
    pairings_with_key = [pairing for pairing in store.pairings() if fingerprint(pairing.public_key) == name_or_key]
    lines = []
    for pairing in pairings_with_key or _find_all_keys_of_machine(store, name_or_key):
        name = pairing.name
        lines.append(f"the pairing with {name} is revoked")
        # Tell the host before deleting. Else a running `dspark join` would tell it first, and this call would fail.
        try:
            if pairing.role == "host" and not tell_revoked(store, pairing):
                lines.append(f"{name} could not be told, and still trusts this machine: revoke the pairing there too")
        finally:
            store.revoke(pairing)
    return "\n".join(dict.fromkeys(lines))  # a machine may be both a host and a guest


def _find_all_keys_of_machine(store: PairingStore, name: str) -> list[Pairing]:
    """Return the pairings with the machine `name` under all its keys. Raises UserError if the name is ambiguous.

    A machine `laptop` that pairs again becomes `laptop-2`, and `laptop` stands for both. But `node-2` and `node-3` may
    as well be two machines.
    """
    pairings_with_name = _find_by_name(store, name, "--revoke")
    similarly_named = [
        other for other in store.pairings() if any(pairing.may_be_same_machine(other) for pairing in pairings_with_name)
    ]
    if all(other.name.startswith(f"{name}-") for other in similarly_named):
        return [*pairings_with_name, *similarly_named]
    lines = [f"--revoke {name}: nothing is revoked, since these may be one machine. Revoke each by its key:"]
    for pairing in (*pairings_with_name, *similarly_named):
        key = fingerprint(pairing.public_key)
        lines.append(f"  dspark pairings --revoke {key}  # {pairing.name}, {pairing.describe_last_seen()}")
    raise UserError("\n".join(lines))


def _find_by_name(store: PairingStore, name: str, option: str) -> list[Pairing]:
    """Return the pairings with the machine `name`, which may be both a host and a guest of this machine."""
    stored_pairings = store.pairings()
    matches = [pairing for pairing in stored_pairings if pairing.name == name]
    if not matches:
        known_names = ", ".join(pairing.name for pairing in stored_pairings) or "none"
        raise UserError(f"{option} {name}: no paired machine has this name (paired: {known_names})")
    return matches


def format_json(pairings: Sequence[Pairing]) -> str:
    rows = [
        {
            "name": pairing.name,
            "role": pairing.role,
            "since": str(pairing.since),
            "key": fingerprint(pairing.public_key),
            "allowed": permissions.to_verbs(pairing.allowed),
            "seen": pairing.seen.isoformat() if pairing.seen else None,
            "release": pairing.release,
        }
        for pairing in pairings
    ]
    return json.dumps(rows, indent=2)


def format_table(pairings: Sequence[Pairing]) -> str:
    if not pairings:
        return "no machine is paired: `dspark serve --invite` invites one"
    width = max(len(pairing.name) for pairing in pairings)
    return "\n".join(f"{pairing.name:<{width}}  {_describe_pairing(pairing)}" for pairing in pairings)


def _describe_pairing(pairing: Pairing) -> str:
    if pairing.role == "guest":
        verbs = ["draft", *permissions.to_verbs(pairing.allowed)]
        role = f"joins this machine, may {' and '.join(verbs)}"
    else:
        role = "is joined by this machine"
    release = f"dspark {pairing.release}" if pairing.release else "unknown release"
    details = f"{release}, key {fingerprint(pairing.public_key)}"
    return f"{role}, since {pairing.since}, {pairing.describe_last_seen()} ({details})"
