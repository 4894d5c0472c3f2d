"""Run in the rig with a DeepSeek-V4 directory: prints, as JSON, how far vLLM's taps are from those of transformers.

vLLM's attention and experts for this model need compiled operators that only its builds for AVX-512 have. So those of
transformers stand in for them, and vLLM's own torch code for the hyper-connections' operators. The rest is vLLM's:
the plugin's configuration as it reads it, the streams, the layers' numbers, and where and how it takes the taps.
"""

import json
import sys
import tempfile
from unittest import mock

import torch
import transformers
from vllm.config import set_current_vllm_config
from vllm.distributed import init_distributed_environment, initialize_model_parallel
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.layers import mhc
from vllm.models.deepseek_v4.cpu import model as v4
from vllm.v1.worker.gpu.spec_decode.eagle.eagle3_utils import set_eagle3_aux_hidden_state_layers

IDS = torch.arange(20) * 7 % 90


class Borrowed(torch.nn.Module):
    is_fused_shared_expert_enabled = False

    def __init__(self, *arguments, **options):
        super().__init__()


def of_transformers(directory):
    """The model, each layer's streams, and the options with which each attention was called."""
    config = transformers.AutoConfig.from_pretrained(directory, dtype="float32")
    model = transformers.AutoModel.from_config(config, attn_implementation="eager", experts_implementation="eager")
    for name, weight in model.named_parameters():
        drawn = torch.randn_like(weight)
        spread = 3 if name.endswith("hc.base") else weight.shape[-1] ** -0.5  # the streams must differ
        weight.copy_(1 + drawn / 4 if "norm" in name else drawn * spread)
    streams, options = [], []
    for layer in model.eval().layers:
        layer.register_forward_hook(lambda _, inputs, output: streams.append(output[0]))
        layer.self_attn.register_forward_pre_hook(lambda _, inputs, given: options.append(given), with_kwargs=True)
    model(IDS[None], use_cache=False)
    return model, streams, options[:]


def of_vllm(directory, reference, options):
    plugin = {"method": "dspark_remote", "speculator_options": {"workers": "tcp://127.0.0.1:7777"}}
    arguments = EngineArgs(directory, skip_tokenizer_init=True, enforce_eager=True, max_model_len=128)
    arguments.speculative_config = plugin
    config = arguments.create_engine_config()
    with (
        set_current_vllm_config(config),
        tempfile.TemporaryDirectory() as folder,
        mock.patch.multiple(v4, DeepseekV4CPUAttention=Borrowed, DeepseekV4MoE=Borrowed),
        mock.patch.object(mhc.MHCPreOp, "forward_cpu", mhc.MHCPreOp.forward_native),
        mock.patch.object(mhc.MHCPostOp, "forward_cpu", mhc.MHCPostOp.forward_native),
        mock.patch.object(mhc.HCHeadOp, "forward_cpu", lambda self, streams, *weights: streams[:, 0]),  # no tap's
    ):
        init_distributed_environment(1, 0, f"file://{folder}/group", 0, "gloo")
        initialize_model_parallel()
        model = v4.DeepseekV4ForCausalLM(vllm_config=config)
        for module in model.modules():
            if isinstance(module, v4.RMSNorm | v4.VocabParallelEmbedding):
                module.bfloat16()
        model.model.embed_tokens.weight[: len(reference.embed_tokens.weight)] = reference.embed_tokens.weight
        for layer, theirs, given in zip(model.model.layers, reference.layers, options, strict=True):
            lend(layer, theirs, given)
        set_eagle3_aux_hidden_state_layers(model, config.speculative_config)
        return model(IDS, torch.arange(len(IDS)))[1]


def lend(layer, theirs, given):
    def attend(positions, x, _):
        return theirs.self_attn(**given | {"hidden_states": x[None].float()})[0][0].bfloat16()

    layer.attn.forward = attend
    layer.ffn.forward = lambda x, ids: theirs.mlp(x[None].float(), input_ids=ids[None])[0].bfloat16()
    layer.attn_norm.weight.copy_(theirs.input_layernorm.weight)
    layer.ffn_norm.weight.copy_(theirs.post_attention_layernorm.weight)
    for part in ("attn", "ffn"):
        for name in ("fn", "base", "scale"):
            getattr(layer, f"hc_{part}_{name}").copy_(getattr(getattr(theirs, f"{part}_hc"), name))


@torch.no_grad()
def main(directory):
    torch.manual_seed(0)
    reference, streams, options = of_transformers(directory)
    taps = of_vllm(directory, reference, options)

    def errors(wanted):
        return [[float((tap - one).norm() / one.norm()) for one in wanted] for tap in taps]

    means, heads = [one.mean(1) for one in streams], [reference.hc_head(one[None])[0] for one in streams]
    print(json.dumps({"mean": errors(means), "first": errors([one[:, 0] for one in streams]), "head": errors(heads)}))


if __name__ == "__main__":
    main(sys.argv[1])
