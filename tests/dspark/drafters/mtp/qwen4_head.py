"""A tiny Qwen4 with an MTP head under the published names, and that head as transformers computes it."""

import math
import re
from unittest.mock import patch

import torch
from safetensors.torch import load_file, save_file
from transformers.modeling_layers import MtpModel

from tests.dspark.models import tiny_qwen4
from tests.support import indexer_models

_PUBLISHED_NAMES = {
    "mtp_block": "layers.0",
    "enorm": "pre_fc_norm_embedding",
    "hnorm": "pre_fc_norm_hidden",
    "e_proj": "fc_embedding",
    "h_proj": "fc_hidden",
    "hyper_connection_mixer": "hyper_connection_mixer",
}
_INTO_THE_STREAMS = ("o_proj", "out_proj", "down_proj", "value_proj", "ple.conv1d", "fc_embedding", "fc_hidden")


def write(directory, variant="experts", **changes):
    """Save the model with its head, and return the head as transformers' `MtpModel`."""
    model = tiny_qwen4.write(directory, variant, **changes)
    model.config.num_mtp_layers = 1
    model.config.mtp_layer_types = ["indexed_attention"]
    head = MtpModel(model, 1).train(False)
    weights = load_file(directory / "model.safetensors")
    for name, weight in tiny_qwen4.randomised(head.layers[0]).state_dict().items():
        module, _, rest = name.partition(".")
        weights[f"mtp.{_PUBLISHED_NAMES[module]}.{rest}"] = weight
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
    return head


def write_often_right(directory, **changes):
    """Save a model whose head is often right, because the layers of both add little to the token's embedding."""
    write(directory, **changes)
    weights = load_file(directory / "model.safetensors")
    for name in list(weights):
        if any(part in name for part in _INTO_THE_STREAMS):
            weights[name] = 0.1 * weights[name]
        if name.startswith("mtp.hyper_connection_mixer."):
            weights[name] = weights[name.replace("mtp.", "model.")].clone()
    weights["mtp.fc_embedding.weight"] += torch.eye(len(weights["mtp.fc_embedding.weight"]))
    weights["mtp.pre_fc_norm_embedding.weight"].zero_()
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
    return directory


def write_gguf(folder):
    """Write another tiny Qwen4 with a head as a GGUF, and return its path. This needs llama.cpp."""
    ask_for_shapes = indexer_models._ask_for_shapes

    def shapes_of_converter(path):
        """llama.cpp also takes biases, and shapes the norms of all streams as matrices."""
        shapes = {name: shape for name, shape in ask_for_shapes(path).items() if not re.search(r"attn_\w+\.bias", name)}
        return {name: (math.prod(shape),) if "norm" in name else shape for name, shape in shapes.items()}

    with patch.object(indexer_models, "_ask_for_shapes", shapes_of_converter):
        return indexer_models.write_indexer_model(folder, "qwen4exp")


@torch.no_grad()
def chain_logits(head, taps, text, chain):
    """Return the logits after each token of `chain`: the anchor, then drafts. `taps` are those of `text`."""
    unmixed = []
    hook = head.layers[0].mtp_block.register_forward_hook(lambda _module, _inputs, streams: unmixed.append(streams))
    before = taps[None]
    logits = []
    for count in range(1, len(chain) + 1):
        tokens = torch.tensor([[*text[1:], *chain[:count]]])
        positions = torch.arange(tokens.shape[1]).expand(3, 1, -1)
        logits.append(head.shared_head(head.forward_layer(0, before, positions, None, input_ids=tokens)[0, -1]))
        before = torch.cat([before, unmixed[-1][:, -1:]], 1)
    hook.remove()
    return torch.stack(logits).numpy()
