"""CONTRIBUTING.md's recipe for a kind of drafter: a module and a line in the register are all that it takes."""

from copy import replace

import numpy as np

from dspark.drafters import register
from dspark.startup import speculative
from dspark.startup.request import AUTO
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from dspark_workers import server
from tests.dspark.drafters import bigram_kind
from tests.support.rig import build_rig, load_parts
from tests.support.settings import worker_settings

PROMPT = [5, 6, 7]


def test_a_registered_kind_drafts_and_changes_no_text(tiny_pair, tmp_path, monkeypatch):
    monkeypatch.setattr(register, "KINDS", (bigram_kind, *register.KINDS))
    monkeypatch.setattr(speculative, "_ALL_METHODS", (*speculative._ALL_METHODS, bigram_kind.METHOD))
    parts, target = load_parts(tiny_pair.target, tiny_pair.drafter), open_outline(str(tiny_pair.target))
    text = build_rig(parts).answer(PROMPT, speculate=False).ids
    table = np.zeros((target.config.vocab_size,) * 2, np.float32)
    table[text[:-1], text[1:]] = 10
    np.save(tmp_path / bigram_kind.TABLE, table)

    config = speculative.SpeculativeConfig(method="bigram", model=str(tmp_path))
    drafter = speculative.resolve(config, target.name, target.config)
    identity = drafter.config.compatibility(target, tokenizer_hash(parts.tokenizer))
    # AUTO is a worker's default: it plans its context from the kind's sizes.
    worker = server.build(worker_settings("tcp://127.0.0.1:0", str(tiny_pair.target), tmp_path, max_context=AUTO))
    rig = build_rig(replace(parts, drafter=drafter, compatibility=identity), worker=worker)

    assert rig.answer(PROMPT).ids == text
    assert rig.total("spec_decode_num_accepted_tokens_total") > 0
    assert len(rig.answer(PROMPT, temperature=0.8, seed=1).ids) == len(text)
    assert rig.labelled("draft_audits_total").keys() == {"passed"}
    rig.check_idle()
