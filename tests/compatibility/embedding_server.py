"""Runs servers of a tiny embedding model and cross-encoder, for the recorder and the tests that compare answers."""

import os
import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import transformers
from tokenizers import Tokenizer, pre_tokenizers, processors
from tokenizers.models import WordLevel

from tests.compatibility.record_wire import ROOT, started
from tests.e2e.embeddings.models import write_bert

STATE_FOLDER = "embedding-server"
"""The folder of a recording that has the server's own folder, as it is while the server runs."""


@contextmanager
def running(copy_state_to=None):
    """Yield the server's URL. Its model is written anew each time, so no weights are stored."""
    with tempfile.TemporaryDirectory() as home, patch.dict(os.environ, XDG_STATE_HOME=home):
        os.environ.pop("DSPARK_LLAMA_CPP", None)  # importing tests/conftest.py switches llama.cpp off
        with started(ROOT, "serve", write_bert(Path(home, "embedder.gguf")), "--port", "0", "--threads", "1") as url:
            yield url
            if copy_state_to:
                (folder,) = Path(home).glob("dspark/_servers/*/")
                shutil.copytree(folder, copy_state_to)


def _write_cross_encoder(folder):
    ids = {word: index for index, word in enumerate(["<s>", "</s>", "<unk>", *"abc"])}
    sizes = {"hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=len(ids), num_labels=1, **sizes)
    transformers.BertForSequenceClassification(config).save_pretrained(folder)
    tokenizer = Tokenizer(WordLevel(ids, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    markers = [("<s>", 0), ("</s>", 1)]
    tokenizer.post_processor = processors.TemplateProcessing("<s> $A </s>", "<s> $A </s> $B:1 </s>:1", markers)
    tokenizer.save(str(folder / "tokenizer.json"))


@contextmanager
def running_cross_encoder():
    """Yield the URL of a reranker's server. Its model is written anew each time too."""
    with tempfile.TemporaryDirectory() as folder:
        _write_cross_encoder(Path(folder))
        with started(ROOT, "serve", folder, "--port", "0", "--threads", "1") as url:
            yield url
