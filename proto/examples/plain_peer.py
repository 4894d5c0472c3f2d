"""A drafter in plain Python that shares no code with this package: how to implement a peer of proto/SPEC.md.

It has no model: after token t it proposes t + 1, or t + 2 with probability 1/4. `Slot` holds one request, `Peer` one
verifier's connection, and `serve` runs the socket. Section numbers refer to SPEC.md, and
docs/guides/implement-a-peer.md explains the example. Without a shared secret, it listens on loopback only.

*Taps* are the target's hidden states. This drafter accepts taps, token ids instead (7.10), or both (7.11). A *row* is
the distribution of one draft, as [(token id, count), ..]. A frame's *key* is its (slot, generation, round).
"""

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
    BODY_SIZE,
    CODES,
    COMPAT,
    CRC32C,
    NO_KEY,
    REGISTRY,
    XXH3_64,
    Refused,
    aligned,
    checksum,
    encode,
    extend_digest,
    read_bodies,
    read_control,
    read_prefix,
    record,
    require,
    unpack,
)

MASS = 2**24  # the sum of a row's counts, which stands for probability 1
NO_COMMIT = 255  # the `accepted` of a STEP item that commits no earlier round
RATIO = 1  # the acceptance rule (lane) of rejection sampling
FINAL_NORM = 65535  # the layer number of the tap after the final norm
V2_0 = 0x0200
V2_1 = 0x0201
V2_2 = 0x0202
VERSION_HINTS = {V2_1: "2.1 only: this drafter reads no taps", V2_2: "2.2 only: this drafter reads the final norm"}
CAPACITIES = 16, 8, 64, 16, 4096, 10_000, 600_000  # slots, depth, support, in flight, credit, heartbeat, deadline
SCOPES = {row["name"]: row["id"] for row in REGISTRY["scope"]}  # how much an error ends
SCOPE_OF = {row["name"]: max(SCOPES["SLOT"], SCOPES[row["scope"]]) for row in REGISTRY["error"]}
SILENT_ERRORS = {row["name"] for row in REGISTRY["error"] if row["via"] == "count"}  # counted, but never reported
GENERATION_MESSAGES = {"OPEN", "RESET", "CANCEL", "CLOSE"}  # each starts a new generation of its slot
SLOT_MESSAGES = GENERATION_MESSAGES | {"CONTEXT", "COMMIT"}


def philox(counter, seed):
    """Return a uniform integer below 2^24 (section 10): the top bits of the first word of Philox4x32-10."""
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
    """Sample from `row`: return the first token whose cumulative count is above `uniform`."""
    for token, count in row:
        uniform -= count
        if uniform < 0:
            return token
    raise AssertionError("the counts of a row sum to 2^24")


def pack_rows(drafts, support):
    """Encode a reply's bodies RECORDS, IDS and Q (section 7.5). Every confidence is 2^24, which means no estimate."""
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


def is_valid_compat(values, version):
    """Return whether a HELLO's model identities are well-formed. A drafter without taps needs version 2.1."""
    if not record(*COMPAT.values())(values):
        return False
    tap_layers, tap_dtype, tap_width = values[5:8]
    return tap_width > 0 if tap_layers else (tap_dtype, tap_width, version) == (1, 0, V2_1)


def format_identity(value):
    """Format one of the model identities for a REJECT."""
    if isinstance(value, list):
        return ",".join(map(str, value))[:96]
    return value.hex() if isinstance(value, bytes) else str(value)


class Slot:
    """The drafter's state for one request (session)."""

    session = None
    generation = 0

    def begin(self, generation, end=0, digest=b"", dormant=False):
        """Start a new generation, which discards all state of the old one."""
        self.generation = generation
        self.context_end = end  # the context ends before this position
        self.digest = digest  # the hash of the context's tokens, or None if they are not known
        self.dormant = dormant  # the slot waits for a RESET
        self.known_tokens = []  # the committed tokens from `context_end` on
        self.text = []  # the context's tokens, as far as the verifier sends them
        self.round = -1  # no round yet
        self.item = None  # the last round's request, to recognise a retry
        self.reply = []  # the last round's frames, to answer a retry
        self.drafted = []
        self.committed = None

    def apply_commit(self, accepted, token, position, ahead):
        """Commit `accepted` drafts and then `token`, once. `position` must be past `token`'s by a value in `ahead`."""
        require(self.committed is None and accepted <= len(self.drafted) > 0, "COMMIT_MISMATCH")
        require(position - (self.context_end + accepted + 1) in ahead, "COMMIT_MISMATCH")
        self.known_tokens = [*self.known_tokens[:1], *self.drafted[:accepted], token]

    def store_tokens(self, tokens):
        """Store the tokens that a STEP brings, after checking that they agree with `known_tokens`."""
        require(tokens[: len(self.known_tokens)] == self.known_tokens[: len(tokens)], "DIGEST_MISMATCH")
        self.known_tokens = tokens

    def check_digest(self, position, digest):
        """Require that `digest` is the hash of the tokens before `position`, if they are all known."""
        new_tokens = self.known_tokens[: position - self.context_end]
        if len(new_tokens) == position - self.context_end and self.digest is not None:
            require(extend_digest(self.digest, new_tokens) == digest, "DIGEST_MISMATCH")

    def draft(self, depth, vocab):
        """Sample `depth` drafts, one after the other, and return them as [(token, row), ..]."""
        drafts = []
        text = [*self.text, self.known_tokens[0]]
        for position in range(self.context_end + 1, self.context_end + 1 + depth):
            row = self.row_after_text(text, vocab)
            resets_and_choice = (self.generation - self.open_generation) % 2**24 << 8 | self.choice
            token = draw(row, philox((1 << 24, position, self.round, resets_and_choice), self.seed))  # see section 10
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
    """One verifier's connection. `epoch` identifies this process, and `compat` holds its encoded model identities."""

    def __init__(self, epoch, compat=b"", secret=b""):
        self.epoch = epoch
        self.secret = secret
        self.challenge = None
        self.compat = compat
        self.counters = Counter()
        self.verifier_epoch = None  # None until the handshake is complete
        self.slots = []
        self.asked_for_hello = False
        self.last_heard_s = 0.0

    def receive(self, frame, now):
        """Process one frame at the time `now`, in seconds, and return the frames to send."""
        key = NO_KEY
        name = ""
        try:
            name, key, prefix_fields = read_prefix(frame)
            self.last_heard_s = now
            require(name in SLOT_MESSAGES | {"HELLO", "STEP", "PING", "PONG", "ERROR", "STATS"}, "UNEXPECTED_MESSAGE")
            require(self.verifier_epoch is not None or name == "HELLO", "HELLO_REQUIRED")
            slot = self.find_slot(name, key) if name in SLOT_MESSAGES or (name == "STEP" and key != NO_KEY) else None
            control = read_control(frame, name, prefix_fields)
            if name == "HELLO":
                return [self.hello(*control)]
            if name == "STEP":
                return self.step(key, frame, *control)
            if slot is None:
                return self.answer(name, control)
            if name == "CONTEXT":  # count its rows first, so that a refusal does not cost the verifier its credit
                self.rows_received += control[2]
            self.check_owner(slot, control[0], needs_context=name in ("CONTEXT", "COMMIT"), may_be_free=name == "OPEN")
            return getattr(self, name.lower())(slot, key, frame, *control) or []
        except Refused as refusal:
            return self.refuse(str(refusal), NO_KEY if name == "ERROR" else key)

    def refuse(self, code, key):
        """Count an error, and report it unless it is silent (section 12). It may fail its slot until RESET."""
        self.counters[CODES[code]] += 1
        if code == "HELLO_REQUIRED" and not self.asked_for_hello:
            self.asked_for_hello = True
            return [encode("ERROR", NO_KEY, [CODES[code], SCOPES["CONNECTION"], 0, "connection"])]
        if code in SILENT_ERRORS or key == NO_KEY or self.verifier_epoch is None:
            return []
        slot = self.slots[key[0]] if key[0] < len(self.slots) else Slot()
        if SCOPE_OF[code] == SCOPES["SLOT"] and slot.session is not None and slot.generation == key[1]:
            slot.begin(slot.generation, dormant=True)
        return [encode("ERROR", key, [CODES[code], SCOPE_OF[code], slot.session or 0, "plain peer"])]

    def expire(self, now):
        """Drop the connection if the verifier has been silent for 60 heartbeat intervals."""
        if self.verifier_epoch is not None and now > self.last_heard_s + 60 * self.heartbeat_ms / 1000:
            self.counters[CODES["PEER_SILENT"]] += 1
            self.slots = []
            self.verifier_epoch = None

    def hello(self, *control):
        """Answer a HELLO. With a secret, the first gets a CHALLENGE, and the second must prove the secret (6.1)."""
        *fields, auth = control
        echo = [self.epoch, *fields[3:5]]  # with the verifier's epoch and the HELLO's serial number
        challenge = self.challenge
        self.challenge = None
        self.slots = []
        self.verifier_epoch = None
        self.asked_for_hello = False
        if not self.secret:
            return self.reject(echo, "AUTH_UNSUPPORTED") if auth else self.accept(*fields)
        first_hello = msgpack.packb([*fields, auth[:32]])
        if len(auth) == 32:
            self.challenge = (secrets.token_bytes(32), first_hello)
            self.asked_for_hello = True  # a verifier in the middle of its handshake gets no HELLO_REQUIRED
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
        """Check the HELLO's versions, model identities and limits, and return an ACCEPT or a REJECT."""
        drafter_compat = self.compat or compat
        offered = rest[:7]
        difference = ["", "", ""]
        checksums, reply_bytes, capabilities = rest[7:]
        try:
            layers = unpack(self.compat)[5] if self.compat else [0]
            supported_versions = {V2_2} if FINAL_NORM in layers else {V2_0, V2_1} if layers else {V2_1}
            version = max(supported_versions.intersection(versions), default=None)
            if version is None:
                difference[1] = VERSION_HINTS.get(min(supported_versions), "")
                raise Refused("BAD_VERSION")
            require(compat_hash == hashlib.sha256(compat).digest(), "BAD_FIELD")
            verifier_fields = unpack(compat)
            require(is_valid_compat(verifier_fields, version), "BAD_FIELD")
            if compat != drafter_compat:
                pairs = zip(COMPAT, unpack(drafter_compat), verifier_fields, strict=True)
                difference = [format_identity(one) for one in next(pair for pair in pairs if pair[1] != pair[2])]
                raise Refused("INCOMPATIBLE")
            terms = dict(zip(COMPAT, unpack(drafter_compat), strict=True))
            width = max(8 * offered[2], 4 * terms["vocab_size"] if capabilities & 1 else 0)
            require(reply_bytes == offered[1] * (16 + width), "BAD_NEGOTIATION")
            require(checksums & 3, "NO_COMMON_CHECKSUM")
        except Refused as refusal:
            return self.reject([self.epoch, epoch, serial], str(refusal), difference)
        agreed = [min(pair) for pair in zip(CAPACITIES, offered, strict=True)]
        slots, self.depth, self.support, _, self.credit, self.heartbeat_ms, _ = agreed
        self.verifier_epoch = epoch
        self.slots = [Slot() for _ in range(slots)]
        self.rows_received = 0
        self.announced_credit = self.credit
        self.vocab = terms["vocab_size"]
        self.lanes = terms["lanes"]
        self.tap_dtype = terms["tap_dtype"]
        self.tap_entries = len(terms["tap_layers"]) * terms["tap_width"]
        self.checksum = XXH3_64 if checksums & 2 else CRC32C
        self.taps_with_tokens = version == V2_2
        sizes = [self.checksum, self.tap_shape(1)[4], self.depth * (16 + 8 * self.support), 0]
        accept = [version, compat_hash, self.epoch, epoch, serial, *agreed, *sizes]
        proof = self.proof(b"dspark2 drafter", *transcript, msgpack.packb([*accept, b""])) if transcript else b""
        return encode("ACCEPT", NO_KEY, [*accept, proof])

    def answer(self, name, control):
        """Handle PING, PONG, STATS and ERROR, and return the reply frames."""
        if name == "ERROR":
            self.counters[control[0]] += 1
            return []
        require(control[0] == self.verifier_epoch, "WRONG_EPOCH")
        if name != "STATS":
            return [self.pong(control[1])] if name == "PING" else []
        require(not control[1], "UNEXPECTED_MESSAGE")
        open_slots = [slot for slot in self.slots if slot.session is not None]
        counters = [list(pair) for pair in sorted(self.counters.items())]
        report = [self.epoch, 1, len(open_slots), 0, sum(bool(slot.reply) for slot in open_slots), 0, counters]
        return [encode("STATS", NO_KEY, report)]

    def pong(self, nonce):
        self.announced_credit = self.credit + self.rows_received
        return encode("PONG", NO_KEY, [self.epoch, nonce, 0, self.announced_credit])

    # The messages of a slot: section 7

    def find_slot(self, name, key):
        """Return the slot that `key` names, after the checks of section 11, which need only the prefix."""
        require(key[0] < len(self.slots), "SLOT_OUT_OF_RANGE")
        slot = self.slots[key[0]]
        if name in GENERATION_MESSAGES:
            require(key[1] < 2**63, "GENERATION_EXHAUSTED")
            require(key[1] > slot.generation, "STALE_GENERATION")
        else:
            require(slot.session is not None, "SLOT_NOT_OPEN")
            require(key[1] == slot.generation, "STALE_GENERATION")
        return slot

    def check_owner(self, slot, session, needs_context, may_be_free=False):
        """Require that `session` owns the slot, unless `may_be_free`. `needs_context` refuses a dormant slot."""
        require(may_be_free or slot.session is not None, "SLOT_NOT_OPEN")
        require(may_be_free or session == slot.session, "WRONG_SESSION")
        require(not (needs_context and slot.dormant), "SLOT_NEEDS_RESET")

    def open(self, slot, key, _frame, session, seed, temperature, support, lane, choice, start, digest, *_):
        require(self.lanes >> (lane - 1) & 1, "LANE_MISMATCH")
        require(1 <= support <= self.support, "SUPPORT_OUT_OF_RANGE")
        require(slot.session is None, "SLOT_BUSY")
        slot.begin(key[1], start, digest)
        slot.session = session
        slot.open_generation = key[1]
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

    def context(self, slot, _key, frame, _session, first_position, rows, descriptors):
        require(first_position == slot.context_end, "CONTEXT_GAP")
        require(rows <= self.credit, "CREDIT_EXCEEDED")  # all rows that came before have been taken in
        tokens = self.read_context_bodies(frame, descriptors, rows, self.taps_with_tokens or len(descriptors) == 2)
        slot.digest = extend_digest(slot.digest, tokens) if tokens and slot.digest is not None else None
        slot.known_tokens = []
        slot.text += tokens
        slot.context_end += rows
        return [self.pong(0)] if (self.credit + self.rows_received - self.announced_credit) * 4 >= self.credit else []

    def tap_shape(self, rows):
        """Return the first five fields of the descriptor of a TAPS body."""
        return [1, self.tap_dtype, rows, self.tap_entries, rows * self.tap_entries * {1: 2, 2: 4}[self.tap_dtype]]

    def read_context_bodies(self, data, descriptors, rows, taps_with_tokens=False):
        """Check the bodies at the end of `data`, which are TAPS, TOKENS or both. Return the token ids, if any."""
        ids = [2, 3, rows, 1, 4 * rows]  # TOKENS, as int32
        shapes = [self.tap_shape(rows), ids][: 1 + taps_with_tokens] if self.tap_entries else [ids]
        require([one[:6] for one in descriptors] == [[*one, self.checksum] for one in shapes], "BAD_DESCRIPTOR")
        bodies = list(read_bodies(data, descriptors))  # a model would take them in
        tokens = list(struct.unpack(f"<{rows}I", bodies[-1])) if ids in shapes else []
        require((self.tap_entries and not self.taps_with_tokens) or max(tokens) < self.vocab, "TOKEN_OUT_OF_RANGE")
        return tokens

    def commit(self, slot, key, _frame, _session, accepted, token, position, digest):
        require(slot.committed is None or slot.committed != (accepted, token), "DUPLICATE")
        require(slot.committed is None and slot.drafted, "COMMIT_MISMATCH")
        require(key[2] == slot.round, "STALE_ROUND")
        require(token < self.vocab, "TOKEN_OUT_OF_RANGE")
        slot.apply_commit(accepted, token, position, ahead=[0])
        slot.check_digest(position, digest)
        slot.committed = accepted, token

    def step(self, key, frame, items, descriptors):
        require(key == (tuple(items[0][1:4]) if len(items) == 1 else NO_KEY), "BAD_FIELD")
        bodies_per_item = 2 if self.taps_with_tokens else 1  # for each item whose last field, its rows, is not 0
        require(len(descriptors) == bodies_per_item * sum(item[-1] > 0 for item in items), "BAD_DESCRIPTOR")
        require(all(descriptor[5] == self.checksum for descriptor in descriptors), "BAD_DESCRIPTOR")
        unread_descriptors = iter(descriptors)
        frames = []
        start = len(frame) - sum(aligned(descriptor[BODY_SIZE]) for descriptor in descriptors)
        for item in items:
            taps = [next(unread_descriptors) for _ in range(bodies_per_item)] if item[-1] else []
            end = start + sum(aligned(descriptor[BODY_SIZE]) for descriptor in taps)
            try:
                frames += self.draft_round(item, taps, frame[start:end])
            except Refused as refusal:  # a faulty item does not hurt the others
                frames += self.refuse(str(refusal), tuple(item[1:4]))
            start = end
        return frames

    def draft_round(self, item, taps, data):
        """Draft for one item of a STEP, and return the reply frames. `taps` describes the bodies in `data`."""
        session, *key, anchor, position, digest, depth, lane, context_version = item[:10]
        accepted, commit_token, first_position, rows = item[10:]
        slot = self.find_slot("STEP", key)
        self.check_owner(slot, session, needs_context=True)
        if key[2] == slot.round:
            require(slot.item == (item, taps), "ROUND_KEY_REUSED")
            self.counters[CODES["DUPLICATE"]] += 1
            return slot.reply
        require(key[2] > slot.round, "STALE_ROUND")
        require(depth <= self.depth, "DEPTH_OUT_OF_RANGE")
        require(lane == slot.lane, "LANE_MISMATCH")
        require(anchor < self.vocab and commit_token < self.vocab, "TOKEN_OUT_OF_RANGE")
        require(first_position == slot.context_end, "CONTEXT_GAP")
        require(position == first_position + rows, "ANCHOR_MISMATCH")
        if accepted != NO_COMMIT:
            slot.apply_commit(accepted, commit_token, position, ahead=range(0 if anchor == commit_token else 1, 2**31))
        tokens = self.read_context_bodies(data, taps, rows, self.taps_with_tokens) if rows else []
        if tokens:
            slot.store_tokens(tokens)
        slot.check_digest(position, digest)
        slot.text += tokens
        slot.context_end = position
        slot.digest = digest
        slot.known_tokens = [anchor]
        slot.round = key[2]
        slot.item = (item, taps)
        slot.committed = None
        drafts = slot.draft(depth, self.vocab)
        slot.drafted = [token for token, _ in drafts]
        slot.reply = self.reply(slot, tuple(key), [position, context_version, digest], drafts)
        return slot.reply

    def reply(self, slot, key, echo, drafts):
        bodies = pack_rows(drafts, slot.support)
        depth = len(drafts)
        checksum_kind = self.checksum
        shapes = ([3, 0, depth, 16], [4, 3, depth, slot.support], [5, 2, depth, slot.support])  # RECORDS, IDS and Q
        descriptors = [
            [*s, len(b), checksum_kind, checksum(checksum_kind, b)] for s, b in zip(shapes, bodies, strict=True)
        ]
        whole = b"".join(bodies)
        row_fields = [slot.session, self.epoch, 0, depth, depth, slot.support, 1, descriptors]
        completion_fields = [slot.session, self.epoch, *echo, 0, depth, len(whole), checksum(checksum_kind, whole), 0]
        return [encode("ROW", key, row_fields, bodies), encode("COMPLETION", key, completion_fields)]


class VerifierKeyCheck:
    """Tells pyzmq's ZAP handler which CURVE key to admit."""

    def __init__(self, public_key):
        self.public_key = public_key

    def callback(self, _domain, key):
        return key == self.public_key


def encrypt(socket, secret):
    """Turn on CURVE, with keys derived from the secret (section 14). Keep the result, whose thread admits clients."""
    master = hashlib.scrypt(secret, salt=b"dspark2 shared secret", n=2**15, r=8, p=1, maxmem=2**26, dklen=32)
    drafter_key, verifier_key = (
        zmq.utils.z85.encode(hmac.digest(master, name, "sha256")) for name in (b"curve drafter", b"curve verifier")
    )
    gate = zmq.auth.thread.ThreadAuthenticator(socket.context)
    gate.start()
    gate.configure_curve_callback(credentials_provider=VerifierKeyCheck(zmq.curve_public(verifier_key)))
    socket.curve_server = True
    socket.curve_secretkey = drafter_key
    return gate


def serve(endpoint, compat, secret):
    """Serve verifiers on a ROUTER socket, where each routing id is one connection. Section 14 lists the options."""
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


def read_compat(path):
    """Encode the model identities (section 6) in a facts file. The last seven fields have defaults."""
    fields = dict(zip(list(COMPAT)[-7:], (1, 1, 1, 1, 1, 7, 2), strict=True))
    try:
        fields |= json.loads(Path(path).read_bytes())["compatibility"]
        return msgpack.packb([bytes.fromhex(fields[name]) if "hash" in name else fields[name] for name in COMPAT])
    except (OSError, KeyError, TypeError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"give what `dspark conformance facts` prints: {error}") from None


def read_secret(path):
    """Read the secret, from a file that only its owner may read (section 15)."""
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
    parser.add_argument("--secret-file", type=read_secret, help="a file with the secret that the verifier has too")
    parser.add_argument("--compat", default="", help="hex of the compatibility fields; empty: those of the verifier")
    parser.add_argument("--facts", type=read_compat, help="a facts file with them, instead")
    options = parser.parse_args()
    if not options.listen.startswith("tcp://" if options.secret_file else "tcp://127.0.0.1:"):
        parser.error("it listens on tcp://, and without --secret-file on 127.0.0.1 only")
    serve(options.listen, options.facts or bytes.fromhex(options.compat), options.secret_file or b"")


if __name__ == "__main__":
    main()
