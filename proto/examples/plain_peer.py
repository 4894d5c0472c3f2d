"""A drafter in plain Python that shares no code with this package: how to implement a peer of proto/SPEC.md.

It has no model: after token t it proposes t + 1, or t + 2 with a quarter of the mass. From top to bottom: rows and
draws (sections 7.5, 10), one slot (7.1 to 7.8), one connection (6, 8, 11, 12), one socket (14). It takes taps, token
ids in their place (7.10), or both (7.11). Explained in docs/guides/implement-a-peer.md; judged by
tests/proto/test_example_peer.py. It encrypts with a shared secret (6.1, 14), and listens on loopback only without one.
"""

from __future__ import annotations

import argparse
import hashlib
import hmac
import json
import secrets
import struct
import time
from collections import Counter
from pathlib import Path

import msgpack
import zmq
import zmq.auth.thread
import zmq.utils.z85
from crc32c import crc32c
from plain_codec import (
    CODES,
    COMPAT,
    NO_KEY,
    REGISTRY,
    Refused,
    aligned,
    checksum,
    encode,
    extend,
    read_bodies,
    read_control,
    read_prefix,
    record,
    require,
    unpack,
)

MASS = 2**24
NO_COMMIT = 255
RATIO = 1
FINAL_NORM = 65535
V2_0 = 0x0200
V2_1 = 0x0201
V2_2 = 0x0202
NEEDS = {V2_1: "2.1 only: this drafter reads no taps", V2_2: "2.2 only: this drafter reads the final norm"}
CAPACITIES = 16, 8, 64, 16, 4096, 10_000, 600_000  # slots, depth, support, in flight, credit, heartbeat, deadline
SCOPES = {row["name"]: row["id"] for row in REGISTRY["scope"]}
SCOPE_OF = {row["name"]: max(SCOPES["SLOT"], SCOPES[row["scope"]]) for row in REGISTRY["error"]}
COUNTED = {row["name"] for row in REGISTRY["error"] if row["via"] == "count"}  # never told to the sender
NEW_GENERATION = {"OPEN", "RESET", "CANCEL", "CLOSE"}
OF_A_SLOT = NEW_GENERATION | {"CONTEXT", "COMMIT"}


def philox(counter, seed):
    """First word of Philox4x32-10, without its low eight bits: a uniform integer below 2^24."""
    c0, c1, c2, c3 = counter
    k0 = seed & 0xFFFFFFFF
    k1 = seed >> 32
    for _ in range(10):
        low = 0xD2511F53 * c0
        high = 0xCD9E8D57 * c2
        c0 = (high >> 32) ^ c1 ^ k0
        c1 = high & 0xFFFFFFFF
        c2 = (low >> 32) ^ c3 ^ k1
        c3 = low & 0xFFFFFFFF
        k0 = (k0 + 0x9E3779B9) & 0xFFFFFFFF
        k1 = (k1 + 0xBB67AE85) & 0xFFFFFFFF
    return c0 >> 8


def draw(row, uniform):
    """The first token, ids ascending, whose cumulative count is above `uniform`."""
    for token, count in row:
        uniform -= count
        if uniform < 0:
            return token
    raise AssertionError("the counts of a row sum to 2^24")


def pack_rows(drafts, support):
    """RECORDS, IDS and Q of a reply; the confidence of every row is 2^24, "no opinion"."""
    records = b""
    ids = b""
    q = b""
    for token, row in drafts:
        padding = bytes(4 * (support - len(row)))
        row_ids = b"".join(struct.pack("<i", one) for one, _ in row) + padding
        row_q = b"".join(struct.pack("<f", count / MASS) for _, count in row) + padding
        crc = crc32c(struct.pack("<iII", token, len(row), MASS) + row_ids + row_q)
        records += struct.pack("<iIII", token, len(row), crc, MASS)
        ids = ids + row_ids
        q = q + row_q
    return records, ids, q


def is_compat(values, version):
    """Whether these are compatibility fields. No taps has one form, and needs 2.1."""
    if not record(*COMPAT.values())(values):
        return False
    layers, dtype, width = values[5:8]
    return width > 0 if layers else (dtype, width, version) == (1, 0, V2_1)


def shown(value):
    """A compatibility value as REJECT writes it."""
    if isinstance(value, list):
        return ",".join(map(str, value))[:96]
    return value.hex() if isinstance(value, bytes) else str(value)


class Slot:
    """The drafter's state for one request (session).

    The context ends before position `end`. `digest` is the hash of its tokens, or None if they are not known. `known`
    holds the committed tokens from `end` on: the anchor, and what a commit added. `text` holds the context's tokens, as
    far as the verifier sends them.
    """

    session = None
    generation = 0

    def begin(self, generation, end=0, digest=b"", dormant=False):
        """A new generation: nothing of the old one survives, cached replies included."""
        self.generation = generation
        self.end = end
        self.digest = digest
        self.dormant = dormant
        self.known = []
        self.text = []
        self.round = -1
        self.item = None
        self.reply = []
        self.drafted = []
        self.committed = None

    def follow(self, accepted, token, position, ahead):
        """Apply a round's commit, once. `ahead` lists the allowed distances of `position` from `token`'s position."""
        require(self.committed is None and accepted <= len(self.drafted) > 0, "COMMIT_MISMATCH")
        require(position - (self.end + accepted + 1) in ahead, "COMMIT_MISMATCH")
        self.known = [*self.known[:1], *self.drafted[:accepted], token]

    def take(self, tokens):
        """Store the tokens that a STEP brings, after checking that they agree with the `known` tokens."""
        require(tokens[: len(self.known)] == self.known[: len(tokens)], "DIGEST_MISMATCH")
        self.known = tokens

    def check_digest(self, position, digest):
        """The declared digest must be that of the tokens before `position`, where they are all known."""
        passed = self.known[: position - self.end]
        if len(passed) == position - self.end and self.digest is not None:
            require(extend(self.digest, passed) == digest, "DIGEST_MISMATCH")

    def draft(self, depth, vocab):
        """[(token, row), ..] left to right, each row given the tokens before it, drawn with its own key."""
        drafts = []
        text = [*self.text, self.known[0]]
        for position in range(self.end + 1, self.end + 1 + depth):
            row = self.row_after_text(text, vocab)
            generation = (self.generation - self.opened) % 2**24 << 8 | self.choice
            token = draw(row, philox((1 << 24, position, self.round, generation), self.seed))
            drafts.append((token, row))
            text.append(token)
        return drafts

    def row_after_text(self, text, vocab):
        """Return the row after all tokens of `text`. Replace this instead of `row` if you need more than the last."""
        return self.row(text[-1], vocab)

    def row(self, token, vocab):
        """Return the draft distribution q after `token`. A real drafter runs its model here.

        The result is [(id, count), ..], with ascending ids, and counts that sum to 2^24.
        """
        first = (token + 1) % vocab
        second = (token + 2) % vocab
        if not self.sampled or self.support == 1 or first == second:
            return [(first, MASS)]
        return sorted([(first, MASS // 4 * 3), (second, MASS // 4)])


class Peer:
    """Everything of one verifier's connection. `receive` takes a frame and a time in seconds, and returns frames."""

    def __init__(self, epoch, compat=b"", secret=b""):
        self.epoch = epoch
        self.secret = secret
        self.challenge = None
        self.compat = compat
        self.counters = Counter()
        self.verifier = None
        self.slots = []
        self.told = False
        self.heard = 0.0

    def receive(self, frame, now):
        key = NO_KEY
        name = ""
        try:
            name, key, rest = read_prefix(frame)
            self.heard = now
            require(name in OF_A_SLOT | {"HELLO", "STEP", "PING", "PONG", "ERROR", "STATS"}, "UNEXPECTED_MESSAGE")
            require(self.verifier is not None or name == "HELLO", "HELLO_REQUIRED")
            slot = self.admit(name, key) if name in OF_A_SLOT or (name == "STEP" and key != NO_KEY) else None
            control = read_control(frame, name, rest)
            if name == "HELLO":
                return [self.hello(*control)]
            if name == "STEP":
                return self.step(key, frame, *control)
            if slot is None:
                return self.answer(name, control)
            self.rows += control[2] if name == "CONTEXT" else 0  # a refusal does not cost the verifier its credit
            self.own(slot, control[0], awake=name in ("CONTEXT", "COMMIT"), free=name == "OPEN")
            return getattr(self, name.lower())(slot, key, frame, *control) or []
        except Refused as refusal:
            return self.refuse(str(refusal), NO_KEY if name == "ERROR" else key)

    def refuse(self, code, key):
        """Section 12: count everything; tell the sender what it does not know; the slot is dead until RESET."""
        self.counters[CODES[code]] += 1
        if code == "HELLO_REQUIRED" and not self.told:
            self.told = True
            return [encode("ERROR", NO_KEY, [CODES[code], SCOPES["CONNECTION"], 0, "connection"])]
        if code in COUNTED or key == NO_KEY or self.verifier is None:
            return []
        slot = self.slots[key[0]] if key[0] < len(self.slots) else Slot()
        if SCOPE_OF[code] == SCOPES["SLOT"] and slot.session is not None and slot.generation == key[1]:
            slot.begin(slot.generation, dormant=True)
        return [encode("ERROR", key, [CODES[code], SCOPE_OF[code], slot.session or 0, "plain peer"])]

    def expire(self, now):
        """A verifier that was silent for 60 heartbeat intervals is gone."""
        if self.verifier is not None and now > self.heard + 60 * self.heartbeat_ms / 1000:
            self.counters[CODES["PEER_SILENT"]] += 1
            self.slots = []
            self.verifier = None

    def hello(self, *control):
        """Section 6.1: with a secret, the first HELLO gets a CHALLENGE, and the second one must prove the secret."""
        *fields, auth = control
        echo = [self.epoch, *fields[3:5]]
        challenge, self.challenge = self.challenge, None
        self.slots = []
        self.verifier = None
        self.told = False
        if not self.secret:
            return self.reject(echo, "AUTH_UNSUPPORTED") if auth else self.accept(*fields)
        first_hello = msgpack.packb([*fields, auth[:32]])
        if len(auth) == 32:
            self.challenge = (secrets.token_bytes(32), first_hello)
            self.told = True  # a verifier in the middle of its handshake gets no HELLO_REQUIRED
            return encode("CHALLENGE", NO_KEY, [*echo, self.challenge[0]])
        if challenge is None or challenge[1] != first_hello:
            return self.reject(echo, "AUTH_FAILED" if auth else "AUTH_REQUIRED")
        transcript = [b"tcp", auth[:32], challenge[0], first_hello]
        if not hmac.compare_digest(auth[32:], self.proof(b"dspark2 verifier", *transcript)):
            return self.reject(echo, "AUTH_FAILED")
        return self.accept(*fields, transcript=transcript)

    def proof(self, *parts):
        return hmac.digest(self.secret, b"".join(struct.pack("<I", len(part)) + part for part in parts), "sha256")

    def reject(self, echo, code, difference=("", "", "")):
        self.counters[CODES[code]] += 1
        return encode("REJECT", NO_KEY, [*echo, CODES[code], *difference])

    def accept(self, versions, compat_hash, compat, epoch, serial, *rest, transcript=None):
        drafter_compat = self.compat or compat
        offered = rest[:7]
        difference = ["", "", ""]
        checksums, reply_bytes, capabilities = rest[7:]
        try:
            layers = unpack(self.compat)[5] if self.compat else [0]
            supported_versions = {V2_2} if FINAL_NORM in layers else {V2_0, V2_1} if layers else {V2_1}
            version = max(supported_versions.intersection(versions), default=None)
            if version is None:
                difference[1] = NEEDS.get(min(supported_versions), "")
                raise Refused("BAD_VERSION")
            require(compat_hash == hashlib.sha256(compat).digest(), "BAD_FIELD")
            verifier_fields = unpack(compat)
            require(is_compat(verifier_fields, version), "BAD_FIELD")
            if compat != drafter_compat:
                pairs = zip(COMPAT, unpack(drafter_compat), verifier_fields, strict=True)
                difference = [shown(one) for one in next(pair for pair in pairs if pair[1] != pair[2])]
                raise Refused("INCOMPATIBLE")
            terms = dict(zip(COMPAT, unpack(drafter_compat), strict=True))
            width = max(8 * offered[2], 4 * terms["vocab_size"] if capabilities & 1 else 0)
            require(reply_bytes == offered[1] * (16 + width), "BAD_NEGOTIATION")
            require(checksums & 3, "NO_COMMON_CHECKSUM")
        except Refused as refusal:
            return self.reject([self.epoch, epoch, serial], str(refusal), difference)
        agreed = [min(pair) for pair in zip(CAPACITIES, offered, strict=True)]
        slots, self.depth, self.support, _, self.credit, self.heartbeat_ms, _ = agreed
        self.verifier = epoch
        self.slots = [Slot() for _ in range(slots)]
        self.rows = 0
        self.announced = self.credit
        self.vocab = terms["vocab_size"]
        self.lanes = terms["lanes"]
        self.tap_dtype = terms["tap_dtype"]
        self.tap_entries = len(terms["tap_layers"]) * terms["tap_width"]
        self.checksum = 2 if checksums & 2 else 1
        self.both = version == V2_2  # token ids travel beside all taps
        sizes = [self.checksum, self.tap_shape(1)[4], self.depth * (16 + 8 * self.support), 0]
        accept = [version, compat_hash, self.epoch, epoch, serial, *agreed, *sizes]
        proof = self.proof(b"dspark2 drafter", *transcript, msgpack.packb([*accept, b""])) if transcript else b""
        return encode("ACCEPT", NO_KEY, [*accept, proof])

    def answer(self, name, control):
        """Handle PING, PONG, STATS and ERROR, and return the reply frames."""
        if name == "ERROR":
            self.counters[control[0]] += 1
            return []
        require(control[0] == self.verifier, "WRONG_EPOCH")
        if name != "STATS":
            return [self.pong(control[1])] if name == "PING" else []
        require(not control[1], "UNEXPECTED_MESSAGE")
        open_slots = [slot for slot in self.slots if slot.session is not None]
        counters = [list(pair) for pair in sorted(self.counters.items())]
        report = [self.epoch, 1, len(open_slots), 0, sum(bool(slot.reply) for slot in open_slots), 0, counters]
        return [encode("STATS", NO_KEY, report)]

    def pong(self, nonce):
        self.announced = self.credit + self.rows
        return encode("PONG", NO_KEY, [self.epoch, nonce, 0, self.announced])

    # The messages of a slot: section 7

    def admit(self, name, key):
        """Return the slot that `key` names, after the checks of section 11, which need only the prefix."""
        require(key[0] < len(self.slots), "SLOT_OUT_OF_RANGE")
        slot = self.slots[key[0]]
        if name in NEW_GENERATION:
            require(key[1] < 2**63, "GENERATION_EXHAUSTED")
            require(key[1] > slot.generation, "STALE_GENERATION")
        else:
            require(slot.session is not None, "SLOT_NOT_OPEN")
            require(key[1] == slot.generation, "STALE_GENERATION")
        return slot

    def own(self, slot, session, awake, free=False):
        """Check that `session` owns the slot, unless `free` is set. With `awake`, the slot must not wait for RESET."""
        require(free or slot.session is not None, "SLOT_NOT_OPEN")
        require(free or session == slot.session, "WRONG_SESSION")
        require(not (awake and slot.dormant), "SLOT_NEEDS_RESET")

    def open(self, slot, key, _frame, session, seed, temperature, support, lane, choice, start, digest, *_):
        require(self.lanes >> (lane - 1) & 1, "LANE_MISMATCH")
        require(1 <= support <= self.support, "SUPPORT_OUT_OF_RANGE")
        require(slot.session is None, "SLOT_BUSY")
        slot.begin(key[1], start, digest)
        slot.session = session
        slot.opened = key[1]
        slot.seed = seed
        slot.choice = choice
        slot.lane = lane
        slot.support = support
        slot.sampled = temperature > 0 and lane == RATIO

    def reset(self, slot, key, _frame, _session, _cause, start, digest):
        slot.begin(key[1], start, digest)

    def cancel(self, slot, key, _frame, _session, _cause):
        slot.begin(key[1], dormant=True)

    def close(self, slot, key, _frame, _session, _cause):
        slot.begin(key[1])
        slot.session = None

    def context(self, slot, _key, frame, _session, first, rows, described):
        require(first == slot.end, "CONTEXT_GAP")
        require(rows <= self.credit, "CREDIT_EXCEEDED")  # all rows that came before have been taken in
        tokens = self.positions(frame, described, rows, both=self.both or len(described) == 2)
        slot.digest = extend(slot.digest, tokens) if tokens and slot.digest is not None else None
        slot.known = []
        slot.text += tokens
        slot.end += rows
        return [self.pong(0)] if (self.credit + self.rows - self.announced) * 4 >= self.credit else []

    def tap_shape(self, rows):
        return [1, self.tap_dtype, rows, self.tap_entries, rows * self.tap_entries * {1: 2, 2: 4}[self.tap_dtype]]

    def positions(self, data, described, rows, both=False):
        """Check the bodies at the end of `data`: TAPS, TOKENS in their place, or `both`. Returns the ids, if any."""
        ids = [2, 3, rows, 1, 4 * rows]
        shapes = [self.tap_shape(rows), ids][: 1 + both] if self.tap_entries else [ids]
        require([one[:6] for one in described] == [[*one, self.checksum] for one in shapes], "BAD_DESCRIPTOR")
        bodies = list(read_bodies(data, described))  # a model would take them in
        tokens = list(struct.unpack(f"<{rows}I", bodies[-1])) if ids in shapes else []
        require((self.tap_entries and not self.both) or max(tokens) < self.vocab, "TOKEN_OUT_OF_RANGE")
        return tokens

    def commit(self, slot, key, _frame, _session, accepted, token, position, digest):
        require(slot.committed is None or slot.committed != (accepted, token), "DUPLICATE")
        require(slot.committed is None and slot.drafted, "COMMIT_MISMATCH")
        require(key[2] == slot.round, "STALE_ROUND")
        require(token < self.vocab, "TOKEN_OUT_OF_RANGE")
        slot.follow(accepted, token, position, ahead=[0])
        slot.check_digest(position, digest)
        slot.committed = accepted, token

    def step(self, key, frame, items, descriptors):
        require(key == (tuple(items[0][1:4]) if len(items) == 1 else NO_KEY), "BAD_FIELD")
        require(len(descriptors) == (1 + self.both) * sum(item[13] > 0 for item in items), "BAD_DESCRIPTOR")
        require(all(descriptor[5] == self.checksum for descriptor in descriptors), "BAD_DESCRIPTOR")
        unread_descriptors = iter(descriptors)
        frames = []
        start = len(frame) - sum(aligned(descriptor[4]) for descriptor in descriptors)
        for item in items:
            taps = [next(unread_descriptors) for _ in range(1 + self.both)] if item[13] else []
            end = start + sum(aligned(descriptor[4]) for descriptor in taps)
            try:
                frames += self.round(item, taps, frame[start:end])
            except Refused as refusal:  # a faulty item does not hurt the others
                frames += self.refuse(str(refusal), tuple(item[1:4]))
            start = end
        return frames

    def round(self, item, taps, data):
        """Draft for one item of a STEP, and return the reply frames. `taps` describes the bodies in `data`."""
        session, *key, anchor, position, digest, depth, lane, version, accepted, token, first, rows = item
        slot = self.admit("STEP", key)
        self.own(slot, session, awake=True)
        if key[2] == slot.round:
            require(slot.item == (item, taps), "ROUND_KEY_REUSED")
            self.counters[CODES["DUPLICATE"]] += 1
            return slot.reply
        require(key[2] > slot.round, "STALE_ROUND")
        require(depth <= self.depth, "DEPTH_OUT_OF_RANGE")
        require(lane == slot.lane, "LANE_MISMATCH")
        require(anchor < self.vocab and token < self.vocab, "TOKEN_OUT_OF_RANGE")
        require(first == slot.end, "CONTEXT_GAP")
        require(position == first + rows, "ANCHOR_MISMATCH")
        if accepted != NO_COMMIT:
            slot.follow(accepted, token, position, ahead=range(0 if anchor == token else 1, 2**31))
        tokens = self.positions(data, taps, rows, self.both) if rows else []
        if tokens:
            slot.take(tokens)
        slot.check_digest(position, digest)
        slot.text += tokens
        slot.end = position
        slot.digest = digest
        slot.known = [anchor]
        slot.round = key[2]
        slot.item = (item, taps)
        slot.committed = None
        drafts = slot.draft(depth, self.vocab)
        slot.drafted = [token for token, _ in drafts]
        slot.reply = self.reply(slot, tuple(key), [position, version, digest], drafts)
        return slot.reply

    def reply(self, slot, key, echo, drafts):
        bodies = pack_rows(drafts, slot.support)
        depth = len(drafts)
        checksum_kind = self.checksum
        shapes = ([3, 0, depth, 16], [4, 3, depth, slot.support], [5, 2, depth, slot.support])
        described = [
            [*s, len(b), checksum_kind, checksum(checksum_kind, b)] for s, b in zip(shapes, bodies, strict=True)
        ]
        whole = b"".join(bodies)
        row_fields = [slot.session, self.epoch, 0, depth, depth, slot.support, 1, described]
        completion_fields = [slot.session, self.epoch, *echo, 0, depth, len(whole), checksum(checksum_kind, whole), 0]
        return [encode("ROW", key, row_fields, bodies), encode("COMPLETION", key, completion_fields)]


class OnlyVerifier:
    """Tells pyzmq's ZAP handler which CURVE key to admit."""

    def __init__(self, public_key):
        self.public_key = public_key

    def callback(self, _domain, key):
        return key == self.public_key


def encrypt(socket, secret):
    """Section 14: CURVE, with both ends' keys derived from the secret. Keep the result, whose thread admits clients."""
    master = hashlib.scrypt(secret, salt=b"dspark2 shared secret", n=2**15, r=8, p=1, maxmem=2**26, dklen=32)
    drafter_key, verifier_key = (
        zmq.utils.z85.encode(hmac.digest(master, name, "sha256")) for name in (b"curve drafter", b"curve verifier")
    )
    gate = zmq.auth.thread.ThreadAuthenticator(socket.context)
    gate.start()
    gate.configure_curve_callback(credentials_provider=OnlyVerifier(zmq.curve_public(verifier_key)))
    socket.curve_server = True
    socket.curve_secretkey = drafter_key
    return gate


def serve(endpoint, compat, secret):
    """One ROUTER; a routing id is one connection. Section 14 names every option."""
    socket = zmq.Context().socket(zmq.ROUTER)
    for option, value in (
        (zmq.LINGER, 0),
        (zmq.SNDHWM, 256),
        (zmq.RCVHWM, 256),
        (zmq.MAXMSGSIZE, 2**26 + 4096 + 128),
        (zmq.HANDSHAKE_IVL, 5000),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, 1),
        (zmq.TCP_MAXRT, 5000),
        (zmq.ROUTER_MANDATORY, 1),
        (zmq.ROUTER_HANDOVER, 0),
    ):
        socket.setsockopt(option, value)
    _gate = encrypt(socket, secret) if secret else None
    socket.bind(endpoint)
    print("ready", socket.getsockopt_string(zmq.LAST_ENDPOINT), flush=True)
    epoch = secrets.randbits(64)
    peers = {}
    while True:
        arrived = socket.poll(100)
        for peer in peers.values():
            peer.expire(time.monotonic())
        routing_id, *frames = socket.recv_multipart() if arrived else [b""]
        peer = peers.setdefault(routing_id, Peer(epoch, compat, secret)) if frames else None
        for answer in [one for frame in frames[:63] for one in peer.receive(frame, time.monotonic())]:
            try:
                socket.send_multipart([routing_id, answer], zmq.NOBLOCK)
            except zmq.ZMQError:
                peers.pop(routing_id, None)  # it is gone, or reads nothing


def compat_of(path):
    """`compat` (section 6) of a facts file, which may leave out the last seven fields."""
    fields = dict(zip(list(COMPAT)[-7:], (1, 1, 1, 1, 1, 7, 2), strict=True))
    try:
        fields |= json.loads(Path(path).read_bytes())["compatibility"]
        return msgpack.packb([bytes.fromhex(fields[name]) if "hash" in name else fields[name] for name in COMPAT])
    except (OSError, KeyError, TypeError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"give what `dspark conformance facts` prints: {error}") from None


def secret_of(path):
    """Section 15: the secret comes from a file that only its owner can read."""
    try:
        secret = Path(path).read_bytes().strip()
        is_private = not Path(path).stat().st_mode & 0o077
    except OSError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if len(secret) < 16 or not is_private:
        raise argparse.ArgumentTypeError("give a file of mode 600, with 16 bytes or more")
    return secret


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--listen", default="tcp://127.0.0.1:0", help="without a secret, a loopback address")
    parser.add_argument("--secret-file", type=secret_of, help="a file with the secret that the verifier has too")
    parser.add_argument("--compat", default="", help="hex of the compatibility fields; empty: those of the verifier")
    parser.add_argument("--facts", type=compat_of, help="a facts file with them, instead")
    options = parser.parse_args()
    if not options.listen.startswith("tcp://" if options.secret_file else "tcp://127.0.0.1:"):
        parser.error("it listens on tcp://, and without --secret-file on 127.0.0.1 only")
    serve(options.listen, options.facts or bytes.fromhex(options.compat), options.secret_file or b"")


if __name__ == "__main__":
    main()
