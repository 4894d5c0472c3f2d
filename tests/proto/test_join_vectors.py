"""proto/vectors/join.json against dspark's code, and against the formulas of SPEC.md in arithmetic of its own."""

import hmac
import json
import re
from hashlib import sha256

import msgpack
import pytest

from dspark_proto.join import messages, pairing, task
from dspark_proto.join.session import ByeError, JoinSession
from tests.lab.standard import SPECIFICATION

VECTORS = json.loads((SPECIFICATION.parent / "vectors" / "join.json").read_text())["vectors"]
PAIRINGS, FRAMES = ([one for one in VECTORS if key in one] for key in ("messages_hex", "frame_hex"))
TEXT = SPECIFICATION.read_text("utf-8").partition("## 19. Joining")[2]
P, L = 2**255 - 19, 2**252 + 27742317777372353535851937790883648493
D = -121665 * pow(121666, -1, P)


def point(encoded):
    odd, y = divmod(int.from_bytes(encoded, "little"), 2**255)
    square = (y * y - 1) * pow(D * y * y + 1, -1, P) % P
    x = pow(square, (P + 3) // 8, P)
    x = x if x * x % P == square else x * pow(2, (P - 1) // 4, P) % P
    return (x if x % 2 == odd else P - x), y


def add(first, second):
    (a, b), (c, d) = first, second
    t = D * a * b * c * d
    return (a * d + b * c) * pow(1 + t, -1, P) % P, (b * d + a * c) * pow(1 - t, -1, P) % P


def combined(*terms):
    """The encoded sum of (scalar, encoded point)."""
    total, points = (0, 1), [(scalar % L, point(encoded)) for scalar, encoded in terms]
    for bit in reversed(range(253)):
        total = add(total, total)
        for scalar, one in points:
            total = add(total, one) if scalar >> bit & 1 else total
    return (total[1] + total[0] % 2 * 2**255).to_bytes(32, "little")


def scalar_of(code):
    key = hmac.digest(b"", code.encode(), "sha256")
    first = hmac.digest(key, b"SPAKE2 pw\1", "sha256")
    return int.from_bytes((first + hmac.digest(key, first + b"SPAKE2 pw\2", "sha256"))[:48], "big") % L


@pytest.mark.parametrize("vector", PAIRINGS, ids=lambda vector: vector["id"])
def test_the_formulas_give_the_vectors(vector):
    m, n = (bytes.fromhex(re.search(rf"^{name} = (\w+)$", TEXT, re.M)[1]) for name in "MN")
    base = (4 * pow(5, -1, P) % P).to_bytes(32, "little")
    frames = [bytes.fromhex(one) for one in vector["messages_hex"]]
    _, offer, proof, last = (msgpack.unpackb(frame[1:]) for frame in frames)
    x, y, w = int(vector["x_hex"], 16), int(vector["y_hex"], 16), scalar_of(vector["guest_code"])
    big_x, big_y = combined((x, base), (w, m)), combined((y, base), (scalar_of(vector["host_code"]), n))
    k = combined((x, big_y), (-x * w, n))
    hashed = vector["guest_code"].encode(), frames[0], offer["key"] + offer["name"].encode()
    s = sha256(b"".join(sha256(one).digest() for one in hashed) + big_x + big_y + k).digest()
    guest, host = (hmac.digest(s, label.encode() + frames[1], "sha256") for label in re.findall(r'S, "(.*)"', TEXT))
    assert [f"{w:064x}", k.hex(), s.hex()] == [vector[f"guest_{name}_hex"] for name in "wks"]
    assert (offer["share"], proof) == (b"B" + big_y, {"share": b"A" + big_x, "proof": guest})
    assert last == ({"proof": host} if vector["host_code"] == vector["guest_code"] else {"reason": "code", "tries": 2})


@pytest.mark.parametrize("vector", PAIRINGS, ids=lambda vector: vector["id"])
def test_both_ends_say_the_vectors(vector):
    def end(side, frame, scalar):
        number, *words = vector[f"{side}_code"].split("-")
        said = messages.decode(bytes.fromhex(frame))
        return (
            pairing.PairingCode(int(number), tuple(words)),
            pairing.Party(said.key, said.name),
            int(scalar, 16).to_bytes,
        )

    guest = pairing.GuestPairingAttempt(*end("guest", vector["messages_hex"][0], vector["x_hex"]))
    *invited, entropy = end("host", vector["messages_hex"][1], vector["y_hex"])
    host = pairing.HostPairingAttempt(pairing.Invitation(*invited, 0), entropy)
    said = [guest.knock, offer := host.answer(guest.knock, 0), proof := guest.prove(offer), host.answer(proof, 0)]
    assert [one.hex() for one in said] == vector["messages_hex"]


def plain(value):
    if isinstance(value, dict):
        return bytes.fromhex(value["hex"]) if "hex" in value else {key: plain(one) for key, one in value.items()}
    return tuple(map(plain, value)) if isinstance(value, list) else value


def test_the_link_s_frames_are_a_conversation_that_both_ends_take():
    guest = JoinSession(lambda frame: None, [messages.DRAFTS], 0, is_host=False)
    host = JoinSession(lambda frame: None, [messages.PIECE], 0, is_host=True)
    kinds = {messages.name_of(kind): kind for kind in (messages.Data, *messages.TYPES.values())}
    for vector in FRAMES:
        frame, message = bytes.fromhex(vector["frame_hex"]), kinds[vector["type"]](**plain(vector["fields"]))
        sender, receiver = (host, guest) if vector["sender"] == "host" else (guest, host)
        assert messages.decode(frame[4:]) == message
        assert vector["type"] == "DATA" or msgpack.unpackb(frame[5:], use_list=False) == plain(vector["fields"])
        if vector["type"] == "OPEN":
            assert sender.open(message.service) == message.stream
        elif vector["type"] == "DATA":
            sender.send(message.stream, message.payload)
        elif vector["type"] == "BYE":
            with pytest.raises(ByeError):
                receiver.receive(frame, 0)
            break
        receiver.receive(frame, 0)
    assert {one["type"] for one in FRAMES} == kinds.keys() - {"KNOCK", "OFFER", "PROOF", "CONFIRM", "REFUSE"}


def test_the_standard_lists_each_message_with_its_fields():
    listed = {}
    for kinds, fields in re.findall(r"^\| ([1-9].*) \| (.*) \|$", TEXT, re.M):
        listed |= dict.fromkeys(kinds.split(", "), re.sub(r" \(.*?\)", "", fields).split(", "))
    assert listed == {
        f"{number} {messages.name_of(kind)}": [
            name + "?" * (not field.is_required()) for name, field in kind.model_fields.items()
        ]
        for number, kind in messages.TYPES.items()
    }
    assert all(hasattr(task, name) for name in re.findall(r"`([A-Z]{2,})`", TEXT))
