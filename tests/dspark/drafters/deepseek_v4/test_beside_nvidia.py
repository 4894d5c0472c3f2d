"""V4.1's drafter against NVIDIA's implementation, which runs on our other dependencies:

pip install --no-deps --target DIR nemo-automodel==0.7.0
PYTHONPATH=DIR pytest -m slow tests/dspark/drafters/deepseek_v4
"""

from copy import replace

import numpy as np
import pytest
import torch

from dspark.drafters.deepseek_v4 import config
from dspark.drafters.deepseek_v4.network import V4Network
from dspark.models.engines.on_torch.coded import on_cpu
from tests.dspark.drafters.deepseek_v4.checkpoints import (
    CODED_V41,
    KNOWN_V41,
    as_published,
    block_after,
    decoded,
    in_floats,
    taps_for,
)

pytestmark = pytest.mark.slow
TOKENS = [7, 52, 3, 91, 40]
RENAMED = {
    "attn_hc.": "hc_attn_",
    "ffn_hc.": "hc_ffn_",
    "attn.sinks_param.weight": "attn.attn_sink",
    "gate.e_score_correction_bias": "gate.bias",
    "gate_proj.": "w1.",
    "up_proj.": "w3.",
    "down_proj.": "w2.",
}


def backbone(theirs, fields, w):
    def weight(name):
        stage, last = name.rsplit(".", 1)
        if stage.endswith("ffn.experts"):
            w1, w3, w2 = (torch.stack([w[f"{stage}.{e}.w{m}.weight"].T for e in range(8)]) for m in (1, 3, 2))
            return w2 if last == "down_projs" else torch.cat([w1, w3], 2)
        for there, here in RENAMED.items():
            name = name.replace(there, here)
        return w[name]

    sizes = {name: value for name, value in fields["text_config"].items() if name != "model_type"}
    sizes |= {"dtype": "float32", "num_nextn_predict_layers": 3, "compress_ratios": [0] * 7, "pad_token_id": None}
    sizes |= {name: [] for name in ("engram_layer_ids", "kv_source_layer_ids", "index_source_layer_ids")}
    sizes |= {"candidate_source_layer_id": -1}
    plain = {"attn": "eager", "linear": "torch", "rms_norm": "torch_fp32", "experts": "torch", "dispatcher": "torch"}
    model = theirs.DeepseekV41DSparkBackbone(theirs.DeepseekV41TextConfig(**sizes), theirs.BackendConfig(**plain))
    state = model.state_dict()
    model.load_state_dict({name: value.zero_() if "bias_vl" in name else weight(name) for name, value in state.items()})
    return model.eval()


@pytest.mark.parametrize("rounds_keys", [False, True])
@pytest.mark.parametrize("length", [3, 8, 9, 20])
@pytest.mark.parametrize(
    ("fields", "tensors"), [(KNOWN_V41, in_floats), (CODED_V41, as_published)], ids=["floats", "coded"]
)
def test_logits_and_confidences_are_nvidias(fields, tensors, length, rounds_keys, monkeypatch):
    theirs = pytest.importorskip("nemo_automodel.components.models.deepseek_v41.dspark")
    if not rounds_keys:
        monkeypatch.setattr(theirs, "quantize_cache", lambda keys, **_: keys)
    monkeypatch.setattr(on_cpu, "takes_experts", lambda: False)  # compiled experts round their activations
    c = replace(config.from_json(fields, 3), rounds_keys=rounds_keys)
    stored, anchor, before_norm = tensors(c), torch.tensor([[length]]), []
    w = decoded(stored, c.design.tile)
    model = backbone(theirs, fields, w)
    last = model.mtp[-1]
    last.norm.register_forward_pre_hook(lambda _, given: before_norm.extend(given))
    with torch.no_grad(), torch.compiler.set_stance("force_eager"):
        out = model(
            w["embed.weight"][None, [7] + [95] * 4],
            taps_for(c)[None, :length],
            position_ids=model.build_position_ids(anchor, length),
            attention_mask=model.build_attention_mask(anchor, anchor > 0, length, torch.float32),
            previous_token_ids=torch.tensor([TOKENS]),
        )
        logits = out.normalized_hidden_states @ w["head.weight"].T + out.transition_logits
        # Its own training feeds that head the normed state, unlike DeepSeek's code and vLLM.
        confidence_logits = last.confidence_head(before_norm[0], last.markov_head.embed(torch.tensor([TOKENS])))
    block = block_after(net := V4Network(c, stored), length)
    found = np.array([net.draft_logits(block, TOKENS[: row + 1]) for row in range(5)])
    print(f"logits differ by {np.abs(found - logits[0].numpy()).max():.1e}")
    np.testing.assert_allclose(found, logits[0], rtol=0, atol=1e-5)
    found = [net.confidence_logit(row, token) for row, token in zip(block[1], TOKENS, strict=True)]
    np.testing.assert_allclose(found, confidence_logits[0], rtol=0, atol=5e-5)
