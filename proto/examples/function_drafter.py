"""A worker whose drafts come from one Python function of the text. Replace `guess_next_token` with your own.

`plain_peer.py` speaks the protocol. The verifier sends token ids to a drafter that needs no hidden states (taps). So
make the facts file, which describes the drafter to the verifier, with `--taps none`, as docs/guides/implement-a-peer.md
shows. A wrong guess costs time, and never changes an answer.
"""

import plain_peer


def guess_next_token(text):
    """Return the id that is likely to follow the token ids of `text`: the prompt, the answer so far, and any drafts.

    This example repeats the token that followed the last two tokens when they last occurred.
    """
    for start in reversed(range(len(text) - 2)):
        if text[start : start + 2] == text[-2:]:
            return text[start + 2]
    return text[-1]


class FunctionSlot(plain_peer.Slot):
    """Drafts for one request by `guess_next_token`."""

    def row_after_text(self, text, vocab):
        """Return the draft distribution as [(id, count)]. All its mass is on the guess, which suits any temperature."""
        token = guess_next_token(text)
        if not 0 <= token < vocab:
            raise ValueError(f"guess_next_token returned {token!r}, but the target's ids are 0 to {vocab - 1}")
        return [(token, plain_peer.MASS)]


def main():
    """Run the example peer with this file's slots in place of its own."""
    plain_peer.Slot = FunctionSlot
    plain_peer.main()


if __name__ == "__main__":
    main()
