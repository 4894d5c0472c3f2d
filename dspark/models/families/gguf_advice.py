"""Tells the user of a refused checkpoint whether a GGUF of that model would run, on the engine llama.cpp.

dspark reads safetensors only for a few model families, but llama.cpp knows hundreds. The lists here are the Hugging
Face classes that llama.cpp's converter accepts.
"""

import re

from dspark.process.installation import packages

_TASK_SUFFIX = re.compile(r"(ForCausalLM|ForConditionalGeneration|LMHeadModel|Model)$")
_CONVERTIBLE_NAMES = """
    Afmoe Apertus Arcee Arctic AudioFlamingo3 BaiChuan Baichuan BailingMoe BailingMoeV2 BailingMoeV3 BailingMoeV3VL
    Bamba Beam BitNet Bitnet Bloom Chameleon ChatGLM CodeShell CogVLM Cohere Cohere2 Cohere2Moe Dbrx DeciLM Deepseek
    DeepseekOCR DeepseekV2 DeepseekV3 DeepseekV32 DeepseekV4 DeepseekV41 DomynEdge Dots1 Dots3Note Dots3NoteText DotsOCR
    Ernie4_5 Ernie4_5_ Ernie4_5_Moe Exaone Exaone4 Exaone4_5_ ExaoneMoE ExaoneMoe Falcon FalconH1 FalconMamba Flint
    Gemma Gemma2 Gemma3 Gemma3n Gemma4 Gemma4Unified Glm Glm4 Glm4Moe Glm4MoeLite Glm4v Glm4vMoe Glm5Next GlmMoeDsa
    GlmOcr GPT2 GPTBigCode GPTNeoX GptOss GPTRefact Granite Granite4Vision GraniteMoe GraniteMoeHybrid GraniteMoeShared
    GraniteMoeSWA GraniteSpeech GraniteSpeechPlus GraniteSWA GraniteSwitch Grok Grok1 GroveMoe HrmText HunYuanDenseV1
    HunYuanMoEV1 HunYuanVL HYV3 HYV4 Inkling2 Inkling2Loop InternLM2 InternLM3 IQuestCoder JAIS Jais2 Jamba Janus
    K2Horizon KimiK25 KimiK3 KimiK31 KimiLinear KimiVL Kolibri1 KORMo Laguna LFM2 Lfm2 Lfm2Moe Lfm3 Lfm3Omni Lfm3Vl
    Limite LLaMA Llama Llama4 Llava LlavaOnevision2 LlavaStableLMEpoch Maincoder Mamba Mamba2 Maple Mellum Metis16
    MiMoV2 MiMoV2Flash MiniCPM MiniCPM3 MiniCPMOcr MiniCPMV4_6 MiniCPMV4_7 MiniMaxM1 MiniMaxM2 MiniMaxM3Sparse
    MiniMaxText01 Ministral3 Mistral Mistral3 MistralLarge4 Mixtral MPT MuseGlimmer MuseSpark Nanbeige Nemotron
    Nemotron3_5Transcribe NemotronH NemotronHPuzzle OLMo Olmo Olmo2 Olmo3 Olmoe OpenELM Orion PaddleOCRVL PanguEmbedded
    Phi Phi3 PhiMoE Plamo PLaMo2 Plamo2 PLaMo3 Plamo3 PLM QWen Qwen2 Qwen2_5_VL Qwen2Audio Qwen2Moe Qwen2VL Qwen3
    Qwen3_5 Qwen3_5Moe Qwen3ASR Qwen3Moe Qwen3Next Qwen3OmniMoe Qwen3VL Qwen3VLMoe Qwen4Exp Ricursive RuGPT3XL RW Rwkv6
    RWKV6Qwen2 RWKV7 Rwkv7 RwkvHybrid Sarashina2Vision SarvamMoE SeedOss SmallThinker SmolLM3 SolarOpen Spark2_5
    StableLm StableLMEpoch Starcoder2 Step3p5 Step3p7 StepVL Talkie UnlimitedOCR VibeVoiceAsr VLlama3 Voxtral
    VoxtralRealtime Xing4_0 Xverse Youtu YoutuVL Zaya
"""
CONVERTIBLE = frozenset(_CONVERTIBLE_NAMES.split())
"""The text generators that the pinned llama.cpp converts, by their classes' names without the task.

`tests/dspark/models/test_beside_llama_cpp.py` compares them with its converter.
"""
_EMBEDDING_NAMES = """
    DistilBertForMaskedLM DistilBertModel EmbeddingGemma2Model EuroBertModel Gemma3TextModel JinaBertForMaskedLM
    JinaBertModel JinaEmbeddingsV5Model Lfm2BidirectionalForMaskedLM Lfm2BidirectionalModel Lfm2Model
    LlamaBidirectionalModel ModernBertForMaskedLM ModernBertModel NeoBERT NomicBertModel T5EncoderModel
"""
EMBEDDING_MODELS = frozenset(_EMBEDDING_NAMES.split())
"""The classes of embedding models that the pinned llama.cpp converts, and that dspark does not compute itself."""


def advise_on_other_task(architecture: str) -> str | None:
    """Return the clause that ends the refusal of an embedding model or a classifier, or None for any other model."""
    if architecture.endswith("ForSequenceClassification"):
        return "it is a reranker or a classifier, and of those dspark serves only BERT and RoBERTa with one label"
    if architecture not in EMBEDDING_MODELS:
        return None
    is_embedding_gemma = architecture == "Gemma3TextModel"
    converter_option = " --sentence-transformers-dense-modules" if is_embedding_gemma else ""
    return (
        "llama.cpp knows this architecture, so its GGUF should run as an embedding model, on /v1/embeddings: run "
        f"`{packages.install_remedy('llama')}` once, then name a GGUF of this model, as in `dspark serve "
        "ORG/NAME-GGUF`. The model's page on the Hugging Face hub lists them under Quantizations, and llama.cpp's "
        f"`convert_hf_to_gguf.py --outtype f16{converter_option}` makes one"
    )


def is_convertible(architecture: str) -> bool:
    """Return whether llama.cpp's converter knows this entry of a config.json's `architectures`."""
    return _TASK_SUFFIX.sub("", architecture) in CONVERTIBLE


def advice(*, has_gguf: bool, needs_llama: bool) -> str:
    """Return the clause that ends a refusal, with all the steps to a chat.

    `has_gguf` says that the model can be converted to a GGUF.
    `needs_llama` says that dspark's own engines do not read the GGUF either.
    """
    if not has_gguf:
        return (
            "llama.cpp's converter does not know this architecture as a language model or an embedding model, so a "
            "GGUF of it is unlikely to run either: `dspark ls --suggest` names models that do"
        )
    installation = f"run `{packages.install_remedy('llama')}` once, then " if needs_llama else ""
    return (
        f"llama.cpp knows this architecture, so its GGUF should run: {installation}name a GGUF of this model, as in "
        "`dspark run ORG/NAME-GGUF:Q4_K_M`. The model's page on the Hugging Face hub lists them under Quantizations, "
        "and llama.cpp's convert_hf_to_gguf.py makes one"
    )
