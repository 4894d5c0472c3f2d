"""Tiny multimodal models, a prompt with two oblong images, and the logits that transformers gives for it.

The images' embeddings are random, and take the place of the vision tower's output. Everything after that is
transformers' own code: M-RoPE positions, attention masks and per-layer inputs.
"""

from unittest import mock

import numpy as np
import torch
from transformers.modeling_outputs import BaseModelOutputWithPooling

from dspark.models.segments import ImageSpan
from tests.dspark.models.family_cases import CASES, wrapped_model

NAMES = ("qwen3.5", "gemma3", "gemma4-small", "gemma4-experts")
"""Gemma4Unified is left out: its `forward` masks images otherwise than its `generate`, which agrees with these."""
IMAGE_TOKEN = 287
STAND_IN = 1 << 30
"""The id that a target gets for an image token. It lies outside every vocabulary."""


def image_model(name):
    wrapper = "gemma4-small" if name.startswith("gemma4") else name
    model = wrapped_model(wrapper, CASES[name])
    model.config.image_token_id = IMAGE_TOKEN
    return model


def image_prompt(hidden_size, grids=((5, 3), (2, 6)), text_lengths=(7, 4, 14)):
    """Return the tokens and the image spans of a prompt in which texts and images of these sizes alternate."""
    generator = np.random.default_rng(3)
    tokens = generator.integers(3, 280, text_lengths[0]).tolist()
    images = []
    for (width, height), text_length in zip(grids, text_lengths[1:], strict=True):
        embeddings = generator.normal(0, 0.3, (width * height, hidden_size)).astype(np.float32)
        images.append(ImageSpan(len(tokens), width, height, embeddings))
        tokens += [STAND_IN] * (width * height) + generator.integers(3, 280, text_length).tolist()
    return tokens, tuple(images)


def expected_logits(model, tokens, images):
    """Return transformers' logits for every token of the prompt."""
    ids = torch.tensor([[IMAGE_TOKEN if token == STAND_IN else token for token in tokens]])
    is_image = (ids == IMAGE_TOKEN).int()
    features = [torch.from_numpy(image.embeddings) for image in images]
    if model.config.model_type == "gemma3":
        features = torch.cat(features)[None]
        inputs = {"token_type_ids": is_image}
    else:
        inputs = {"mm_token_type_ids": is_image}
    if "qwen" in model.config.model_type:
        merged = model.config.vision_config.spatial_merge_size
        grids = [(1, image.grid_height * merged, image.grid_width * merged) for image in images]
        inputs["image_grid_thw"] = torch.tensor(grids)
    encoded = BaseModelOutputWithPooling(pooler_output=features)
    with mock.patch.object(model.model, "get_image_features", return_value=encoded):
        return model(input_ids=ids, pixel_values=torch.zeros(1), **inputs).logits[0].numpy()
