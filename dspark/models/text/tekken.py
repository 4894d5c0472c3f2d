"""Mistral's `tekken.json`, for a directory without a tokenizer.json. transformers converts it."""

from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tokenizers import Tokenizer, processors

from dspark.models.config import ModelConfigError, read_text
from dspark.process.installation.packages import install_command

FILE = "tekken.json"


def converted(file: Path, template: str) -> tuple[Tokenizer, str, dict[str, Any]]:
    """The tokenizer, its template and its named tokens. Raises ModelConfigError.

    `template` is the directory's. If it is empty, mistral-common writes the one for this version of the tokenizer.
    """
    needs = (
        f"{file.parent} has a {FILE} and no tokenizer.json, and two more packages are needed to read that: "
        f"run `{install_command('mistral-common', 'transformers>=5.27')}`, or use a GGUF of the model"
    )
    # Without it transformers would go on, and give no template.
    if not template and find_spec("mistral_common") is None:
        raise ModelConfigError(needs)
    plain = read_text(file).encode()
    try:
        from transformers.integrations.mistral.tokenizer import convert_tekken_tokenizer

        with ExitStack() as stack:
            readable = file
            if len(plain) != file.stat().st_size:  # it takes only a file, and none with a byte order mark
                readable = Path(stack.enter_context(TemporaryDirectory())) / FILE
                readable.write_bytes(plain)
            loaded = convert_tekken_tokenizer(str(readable), template or None)
    except ImportError:
        raise ModelConfigError(needs) from None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ModelConfigError(f"{file} is no whole tokenizer ({error!r}): copy or download the file again") from None
    tokenizer: Tokenizer = loaded.backend_tokenizer
    # Mistral's models have seen no text without this token before it, and the conversion leaves it out.
    first = ("bos", loaded.bos_token_id)
    tokenizer.post_processor = processors.TemplateProcessing(single="bos $A", special_tokens=[first])
    return tokenizer, loaded.chat_template or "", dict(loaded.special_tokens_map)
