"""The tokenizer that an export gets, and the files beside it that other programs read.

transformers writes a tokenizer.json only. llama.cpp's converter also needs the SentencePiece file that a Llama or Gemma
tokenizer came with, so an export has the vocabulary files of its source.
"""

import copy
import json
from pathlib import Path
from typing import Any

from huggingface_hub import hf_hub_download
from huggingface_hub.errors import HfHubHTTPError
from tokenizers import Tokenizer, decoders, models, normalizers
from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast

from swarm.config import RunConfig
from swarm.data.templates.named_templates import rewrite_templates
from swarm.data.text.special_tokens import document_separator
from swarm.data.text.template_traits import with_fixed_date
from swarm.data.text.tokenizer import BYTES, EOS, EOS_ID, UNTRAINED_TEMPLATE, load_tokenizer, tokenizer_source
from swarm.data.text.tokenizer_files import VOCABULARY_FILES
from swarm.export.export_settings import GENERATION_FILE
from swarm.export.hf_folder import with_names
from swarm.inference.prompt_format import is_pretrained, knows_template, special_tokens_of
from swarm.store.inputs import settings_folder

READS_BYTE_TOKENS = ("llama", "mistral", "mixtral")
"""The families whose vocabulary llama.cpp's converter takes from a tokenizer.json with byte tokens"""
SPACE = "\u2581"
"""How SentencePiece and llama.cpp write a space"""


def exported_tokenizer(
    run: RunConfig, *, model_type: str, rows: int, base: str | None = None
) -> PreTrainedTokenizerBase:
    """The run's tokenizer, with names for UL2's special tokens if a phase uses them. `rows`: the embedding's size;
    `base`: folder of the frozen model, if it is known. Raises ConfigError as `load_tokenizer` does."""
    if is_gguf_byte_model(run, model_type=model_type, rows=rows):
        return _sentencepiece_bytes()
    tokenizer = _as_trained(load_tokenizer(run, rows=rows, base=base), run)
    tokenizer.model_max_length = max(tokenizer.model_max_length, run.train.sequence_length)
    # Llama 3.2 writes the date into each prompt, and training fixes it
    rewrite_templates(tokenizer, lambda name, source: with_fixed_date(source))
    uses_ul2 = any(phase.spec.has_sentinels for phase in run.all_phases())
    return with_names(tokenizer, special_tokens_of(tokenizer, rows).names) if uses_ul2 else tokenizer


def _as_trained(tokenizer: PreTrainedTokenizerBase, run: RunConfig) -> PreTrainedTokenizerBase:
    """The tokenizer with only the context and the chat template that the model has learned."""
    if is_pretrained(run) and UNTRAINED_TEMPLATE not in tokenizer.init_kwargs:
        return tokenizer
    tokenizer = copy.deepcopy(tokenizer)
    if not is_pretrained(run):
        tokenizer.model_max_length = run.train.sequence_length
    if tokenizer.chat_template and knows_template(run):
        tokenizer.init_kwargs.pop(UNTRAINED_TEMPLATE, None)
    elif tokenizer.chat_template:
        source, *_ = run.named_sources().values()
        tokenizer.eos_token = tokenizer.convert_ids_to_tokens(document_separator(tokenizer, source))
        tokenizer.init_kwargs[UNTRAINED_TEMPLATE] = tokenizer.chat_template
        tokenizer.init_kwargs.pop("chat_template", None)
        tokenizer.chat_template = None
    return tokenizer


def is_gguf_byte_model(run: RunConfig, *, model_type: str, rows: int) -> bool:
    """Whether the tokenizer is "bytes", and llama.cpp can read the model with it."""
    return run.tokenizer == BYTES and model_type in READS_BYTE_TOKENS and rows == EOS_ID + 1


def vocabulary_files(run: RunConfig, base: str | None = None) -> dict[str, bytes]:
    """Name -> content of the vocabulary files that the run's tokenizer came with. `base`: the model's folder."""
    if run.tokenizer == BYTES:
        return {}
    source = tokenizer_source(run, base)
    found = {name: _read(source, name, run.tokenizer_revision or None) for name in VOCABULARY_FILES}
    return {name: content for name, content in found.items() if content is not None}


def generation_settings(run: RunConfig, base: str | None = None) -> dict[str, Any]:
    """The generation_config.json of the model that the run started from: stop tokens, temperature. Empty if there is
    none. `base`: folder of the model, if it is known. A run from a folder names only its tokenizer, which then is from
    the same model in most cases."""
    if run.model.from_scratch:
        return {}
    folder = None if base is None else str(settings_folder(base, run))
    sources = (folder, None), (run.model.source, run.model.revision), (run.tokenizer, run.tokenizer_revision or None)
    for source, revision in sources:
        content = None if source in (None, BYTES) else _read(str(source), GENERATION_FILE, revision)
        if content is not None:
            values = json.loads(content)
            return values if isinstance(values, dict) else {}
    return {}


def _read(source: str, name: str, revision: str | None = None) -> bytes | None:
    """Read a file from a folder or a hub id; None if it does not exist or the hub is unreachable."""
    folder = Path(source).expanduser()
    try:
        if folder.is_dir():
            return (folder / name).read_bytes()
        return Path(hf_hub_download(source, name, revision=revision)).read_bytes()
    except OSError, ValueError, HfHubHTTPError:  # ValueError: a path of another machine
        return None


def _sentencepiece_bytes() -> PreTrainedTokenizerFast:
    """The "bytes" tokenizer as SentencePiece would write it. It gives the same ids; only the character
    U+2581 is read as a space."""
    vocabulary = {f"<0x{byte:02X}>": byte for byte in range(256) if byte != ord(" ")} | {SPACE: ord(" "), EOS: EOS_ID}
    core = Tokenizer(models.BPE(vocab=vocabulary, merges=[], byte_fallback=True))
    core.normalizer = normalizers.Replace(" ", SPACE)
    core.decoder = decoders.Sequence([decoders.Replace(SPACE, " "), decoders.ByteFallback(), decoders.Fuse()])
    return PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=core,
        eos_token=EOS,
        split_special_tokens=True,
        clean_up_tokenization_spaces=False,
        add_prefix_space=False,
    )
