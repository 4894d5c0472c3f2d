"""Loads Mistral's tokenizer file `tekken.json` through transformers, for a directory without a tokenizer.json."""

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
    """Return the tokenizer, its chat template, and its special tokens by name. Raises ModelConfigError.

    `template` is the directory's chat template. If it is empty, mistral-common generates the template.
    """
    missing_packages_message = (
        f"{file.parent} has a {FILE} and no tokenizer.json, and two more packages are needed to read that: "
        f"run `{install_command('mistral-common', 'transformers>=5.27')}`, or use a GGUF of the model"
    )
    # Without mistral-common, transformers would silently return no template.
    if not template and find_spec("mistral_common") is None:
        raise ModelConfigError(missing_packages_message)
    utf8_content = read_text(file).encode()
    try:
        from transformers.integrations.mistral.tokenizer import convert_tekken_tokenizer

        with ExitStack() as stack:
            readable_file = file
            if len(utf8_content) != file.stat().st_size:  # transformers needs a file without a byte order mark
                readable_file = Path(stack.enter_context(TemporaryDirectory())) / FILE
                readable_file.write_bytes(utf8_content)
            loaded = convert_tekken_tokenizer(str(readable_file), template or None)
    except ImportError:
        raise ModelConfigError(missing_packages_message) from None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ModelConfigError(f"{file} is no whole tokenizer ({error!r}): copy or download the file again") from None
    tokenizer: Tokenizer = loaded.backend_tokenizer
    # Mistral's models were trained with BOS before every text, but the converted tokenizer does not add it.
    bos_token = ("bos", loaded.bos_token_id)
    tokenizer.post_processor = processors.TemplateProcessing(single="bos $A", special_tokens=[bos_token])
    return tokenizer, loaded.chat_template or "", dict(loaded.special_tokens_map)
