"""The run's tokenizer: our own "bytes", or any Hugging Face one.

"bytes" maps byte b of the UTF-8 text to token b, and has one more token, 256, for the end of a document. It needs no
file and no download, fits every language, keeps the embeddings of small models small, and makes the loss per token that
per byte. It is made from parts of the `tokenizers` library, so an exported model works with plain `AutoTokenizer`.
"""

import copy
import functools
import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast

from swarm.config import RunConfig
from swarm.config.data import CHAT_FORMATS
from swarm.data.base.sample import Ids, utf8_size
from swarm.data.templates.named_templates import all_sources, rewrite_templates, set_templates, templates_of
from swarm.data.templates.owner_templates import owner_templates, without_default
from swarm.data.templates.template_files import TEMPLATES_FILE
from swarm.data.text.chat_template import LACKS_TEMPLATES, plain_template
from swarm.data.text.chat_tokens import EncodedText, bounded_batches, encode_continuation
from swarm.data.text.completion_template import original_template
from swarm.data.text.template_traits import TemplateTraits, add_generation_prompt
from swarm.data.text.tokenizer_files import (
    cache_export_files,
    covered_files,
    fetch_templates,
    files_digest,
    further_templates,
    has_tokenizer_of,
    needs_owner_templates,
    read_tokenizer_files,
    tokenizer_folder,
)
from swarm.errors import ConfigError, one_line
from swarm.host.hub.gated_models import local_copy_or
from swarm.host.hub.hub_answer import HubAnswer, find_hub_answer
from swarm.host.hub.hub_client import install_hub_client
from swarm.host.remote_paths import is_local_folder
from swarm.model.architecture import architecture, auto_tokenizer
from swarm.store.inputs import settings_folder
from swarm.units import is_path, printable
lazy from swarm.model.adapters.peft_folder import PeftAdapter

BYTES = "bytes"
EOS = "<eos>"
EOS_ID = 256
LONGEST_WHOLE_BYTES = 2**19
WINDOW_CHARS, OVERLAP_TOKENS = 2**16, 256
"""A longer text is tokenized in overlapping windows"""
UNTRAINED_TEMPLATE = "untrained_chat_template"
"""Key of tokenizer_config.json with a chat template that the model has tokens for, but has yet to learn"""
PROBE = "Hello, world 12"

install_hub_client()


def trained_tokenizer(run: RunConfig, *, base: str | None = None) -> PreTrainedTokenizerBase:
    """The tokenizer as training uses it, without the tokens that the model has no rows for. See `load_tokenizer`."""
    return load_tokenizer(run, rows=architecture(run).get_text_config().vocab_size, base=base)


def load_tokenizer(run: RunConfig, *, rows: int | None = None, base: str | None = None) -> PreTrainedTokenizerBase:
    """Load `run.tokenizer`: "bytes", a folder, or a hub id at `tokenizer_revision`. It has an end-of-text token.

    `rows`: size of the model's embedding. `base`: the local folder of the run's frozen model, whose tokenizer is used
    if the run names a folder that exists only on the starter's machine. Results may share their vocabulary, so add
    tokens only to a deep copy.

    Raises ConfigError if the folder or hub id does not exist, has no tokenizer, has no end-of-text token, or has more
    tokens than `rows`; NetworkError if the hub is unreachable."""
    tokenizer = byte_tokenizer() if run.tokenizer == BYTES else _load(run, base)
    rewrite_templates(tokenizer, lambda name, source: original_template(source) or source)
    add_generation_prompt(tokenizer)
    has_chats = any(source.format in CHAT_FORMATS for source in run.sources.values())
    if has_chats and not tokenizer.chat_template:
        tokenizer.chat_template = untrained_template(tokenizer) or plain_template(start=bool(start_ids(tokenizer)))
    # added tokens, such as padding, do not count: many models have no row for them, and text does not need them
    needed = max(tokenizer.vocab_size, int(tokenizer.eos_token_id) + 1)
    if rows is not None and rows < needed:
        raise ConfigError(
            "the model's vocabulary is smaller than the tokenizer's",
            why=f"vocab_size is {rows}, the tokenizer {run.tokenizer!r} has {needed} tokens",
            do=f"set vocab_size to {needed} or more in model.config, or use the model's own tokenizer",
        )
    if rows is not None and rows < len(tokenizer):
        spell_out_tokens(tokenizer, rows, template=all_sources(tokenizer) if has_chats else "")
    return tokenizer


def training_tokenizer(run: RunConfig, *, rows: int, base: str | None) -> PreTrainedTokenizerBase:
    """`load_tokenizer` for rows that change the model. Where the owner of a stored run may have a template for tools
    that this machine lacks, the result refuses to write chats with tools."""
    tokenizer = load_tokenizer(run, rows=rows, base=base)
    if run.shares_tokenizer and needs_owner_templates(run, source := tokenizer_source(run, base)):
        has_others = without_default(further_templates(source)) or not TemplateTraits(tokenizer).has_tools
        setattr(tokenizer, LACKS_TEMPLATES, owner_templates(run) is None and bool(has_others))
    return tokenizer


def open_tokenizer(source: str, revision: str | None = None) -> PreTrainedTokenizerBase:
    """The tokenizer of a folder or a hub id, with all its chat templates. Raises what transformers does."""
    tokenizer = auto_tokenizer(source, revision)
    cache_export_files(source, revision or "", has_template=bool(tokenizer.chat_template))
    set_templates(tokenizer, templates_of(tokenizer) | further_templates(source, revision or ""))
    return tokenizer


def adapter_tokenizer(adapter: PeftAdapter) -> PreTrainedTokenizerBase:
    """The tokenizer of an adapter, which may have its only template in the files of its base. Raises ConfigError."""
    tokenizer = adapter.load_tokenizer()
    set_templates(tokenizer, templates_of(tokenizer) or fetch_templates(adapter.base, adapter.revision or ""))
    return tokenizer


def untrained_template(tokenizer: PreTrainedTokenizerBase) -> str | dict[str, str] | None:
    """The template, or the named ones, that the tokenizer has reserved for its first run on chats."""
    template = tokenizer.init_kwargs.get(UNTRAINED_TEMPLATE)
    return template if isinstance(template, str | dict) else None


def spell_out_tokens(tokenizer: PreTrainedTokenizerBase, rows: int, *, template: str = "") -> None:
    """Remove the added tokens beyond the `rows` of the embedding, so that their names are tokenized as ordinary text.
    Raises ConfigError if the chat `template` needs one."""
    core = json.loads(tokenizer.backend_tokenizer.to_str())
    beyond = [token["content"] for token in core["added_tokens"] if token["id"] >= rows]
    needed = [name for name in beyond if name in template]
    if needed:
        raise ConfigError(
            f"the model's vocabulary has no {needed[0]}, which the chat template needs",
            why=f"vocab_size is {rows}, the tokenizer has {len(tokenizer)} tokens",
            do=f"set vocab_size to {len(tokenizer)} or more in model.config, or use another tokenizer",
        )
    core["added_tokens"] = [token for token in core["added_tokens"] if token["id"] < rows]
    tokenizer._tokenizer = Tokenizer.from_str(json.dumps(core))


def tokenizer_source(run: RunConfig, base: str | None) -> str:
    """The folder or hub id from which this machine loads the run's tokenizer. Raises ConfigError."""
    if not is_path(run.tokenizer):
        return local_copy_or(run.tokenizer)
    named = Path(run.tokenizer).expanduser()
    folder = tokenizer_folder(run, base) or (
        named if is_local_folder(named) or base is None else settings_folder(base, run)
    )
    is_received = run.shares_tokenizer and folder != named
    if is_received and not (is_local_folder(folder) and read_tokenizer_files(str(folder))):
        raise ConfigError(
            "this machine does not have the run's tokenizer",
            why="it comes from other peers, and none has sent it",
            do="try again while the person who started the run is online",
        )
    if not is_local_folder(folder):
        raise ConfigError(
            f"this machine has no tokenizer folder {printable(str(folder))}",
            why="the run names a folder, and each peer that reads text needs the same files there",
            do="copy them from the person who started the run, or check `tokenizer` in your own run file",
        )
    return str(folder)


def _load(run: RunConfig, base: str | None) -> PreTrainedTokenizerBase:
    source = tokenizer_source(run, base)
    try:
        if not (files := read_tokenizer_files(source, run.tokenizer_revision)):
            _parse.cache_clear()  # they have yet to be downloaded
        tokenizer = _parse(source, run.tokenizer_revision, files_digest(files))
    except (OSError, ValueError, KeyError, TypeError, ImportError) as error:
        do = 'check `tokenizer` in the run config: "bytes", a folder with tokenizer.json, or a hub id (internet)'
        answer = find_hub_answer(error) or HubAnswer(one_line(error), do, may_pass=False)
        raise answer.error(f"cannot load the tokenizer {run.tokenizer!r}") from None
    if not isinstance(tokenizer, PreTrainedTokenizerBase) or tokenizer.eos_token_id is None:
        raise ConfigError(
            f"the tokenizer {run.tokenizer!r} has no end-of-text token",
            why="it separates the documents, which are joined end to end",
            do="set eos_token in its tokenizer_config.json, or use another tokenizer",
        )
    special = {*tokenizer.all_special_tokens}
    has_words = len(tokenizer) > len(special) or tokenizer.get_vocab().keys() - special
    if not has_words or not tokenizer.encode(PROBE, add_special_tokens=False):
        raise ConfigError(
            f"the tokenizer {run.tokenizer!r} returns no tokens",
            why="its files are missing, or the hub did not send them",
            do="check that the folder has a tokenizer.json; with a hub id, try again later",
        )
    if not has_tokenizer_of(run, source):
        raise ConfigError(
            f"the tokenizer of {printable(source)} differs from the one that this run started with",
            why="the digest of its files differs from the run config's, so token ids could have other meanings",
            do="put the original files back, or get them from other peers: --base swarm"
            if is_path(source)
            else "it has changed on the hub: export the model at a peer that still has it, and start a new run",
        )
    # chats override `split_special_tokens`, which changes the backend for all threads that share it
    tokenizer = copy.deepcopy(tokenizer) if tokenizer.split_special_tokens else copy.copy(tokenizer)
    if run.tokenizer_digest and TEMPLATES_FILE not in (covered_files(run, source) or ()):
        set_templates(tokenizer, _uncovered_templates(run, source, templates_of(tokenizer)))
    return tokenizer


def _uncovered_templates(run: RunConfig, source: str, found: dict[str, str]) -> dict[str, str]:
    """The templates of a run whose digest leaves out the further ones. Those of a folder count only if the run names
    it, and only until the owner has signed some."""
    further = further_templates(source, run.tokenizer_revision)
    own = {name: template for name, template in found.items() if name not in further}
    is_named = not run.shares_tokenizer or Path(source) == Path(run.tokenizer).expanduser()
    signed = owner_templates(run)
    return own | (without_default(further) if signed is None and is_named else signed or {})


@functools.lru_cache(maxsize=1)
def _parse(source: str, revision: str, digest: str) -> object:
    """Parsing a vocabulary takes up to seconds, and training, validation and the scorecard each need it. The `digest`
    of the files is only a part of the cache's key."""
    return open_tokenizer(source, revision or None)


def byte_tokenizer() -> PreTrainedTokenizerFast:
    """Build the tokenizer `bytes`. Token b is byte b (0-255), 256 is "<eos>". `decode(encode(x)) == x` for every text,
    "<eos>" in it included."""
    vocabulary = {character: byte for byte, character in enumerate(_byte_characters())} | {EOS: EOS_ID}
    # Byte-level BPE without a single merge. use_regex=False: the text must not be cut into words first
    core = Tokenizer(models.BPE(vocab=vocabulary, merges=[]))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    core.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=core,
        eos_token=EOS,
        split_special_tokens=True,  # "<eos>" written in a text is five bytes, not the end of it
        clean_up_tokenization_spaces=False,  # else decode() turns "do n't" into "don't"
    )


def is_byte_tokenizer(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Whether token ids are the bytes themselves, so that text can be turned into ids without the tokenizer.

    Also true for a byte tokenizer that was exported and loaded again.
    """
    return len(tokenizer) == EOS_ID + 1 and tokenizer.eos_token == EOS and tokenizer.eos_token_id == EOS_ID


def tokenize_texts(texts: Sequence[str], tokenizer: PreTrainedTokenizerBase, *, starts: bool = True) -> list[Ids]:
    """Token ids of each text, int32, without an end-of-text token. `starts`: each is the beginning of a text, so that
    it gets the start token unless it has one."""
    if is_byte_tokenizer(tokenizer):  # 100 times faster than calling it
        return [np.frombuffer(text.encode("utf-8"), dtype=np.uint8).astype(np.int32) for text in texts]
    before = start_ids(tokenizer) if starts and texts else []
    found: list[Ids] = []
    for batch in bounded_batches(texts):
        if utf8_size(batch[0]) > LONGEST_WHOLE_BYTES:
            found.append(_tokenize_in_windows(batch[0], tokenizer))
        else:
            ids = tokenizer(batch, add_special_tokens=False, return_attention_mask=False, verbose=False)["input_ids"]
            found += [np.asarray(one, np.int32) for one in ids]
    return [np.insert(ids, 0, before) if before and ids[:1].tolist() != before else ids for ids in found]


def _tokenize_in_windows(text: str, tokenizer: PreTrainedTokenizerBase) -> Ids:
    """The first and last tokens of a window may differ from those of the whole text. So each window begins with the
    last tokens of the one before it, and takes over in their middle, at a character where both begin a token."""

    def encode(start: int, end: int) -> tuple[Ids, Ids]:
        found = tokenizer(text[start:end], add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        starts = np.array([start + first for first, _ in found["offset_mapping"]], np.int64)
        return np.asarray(found["input_ids"], np.int32), starts

    parts, end = [], WINDOW_CHARS
    ids, starts = encode(0, end)
    while end < len(text):
        overlap = starts[-OVERLAP_TOKENS:]
        start = int(overlap[0]) if len(overlap) and overlap[0] > end - WINDOW_CHARS else end
        next_ids, next_starts = encode(start, end + WINDOW_CHARS)
        common = np.intersect1d(overlap, next_starts)
        seam = common[len(common) // 2] if len(common) else end
        parts.append(ids[starts < seam])
        ids = next_ids[next_starts >= seam]
        starts = next_starts[next_starts >= seam]
        end += WINDOW_CHARS
    return np.concatenate([*parts, ids])


def has_end(text: str, tokenizer: PreTrainedTokenizerBase, end: str = "") -> bool:
    """Whether the text ends with the token `end` (default: `eos_token`), apart from white space."""
    return text[-100:].rstrip().endswith(end or str(tokenizer.eos_token)) and not is_byte_tokenizer(tokenizer)


def without_end(text: str, tokenizer: PreTrainedTokenizerBase, end: str = "") -> str:
    """Remove the token `end` from the end of a text to which it is about to be added."""
    end = end or str(tokenizer.eos_token)
    return (text.rstrip().removesuffix(end) or text) if has_end(text, tokenizer, end) else text


def tokenize_answers(pairs: Sequence[tuple[str, str]], tokenizer: PreTrainedTokenizerBase) -> list[Ids]:
    """Token ids of the answer of each (prompt, answer). They follow those of the prompt, which is tokenized by itself
    as at inference, without anything in between."""
    answers = tokenize_texts([answer for _, answer in pairs], tokenizer, starts=False)
    if not _adds_space(tokenizer):
        return answers

    def encode(text: str) -> EncodedText:
        return EncodedText(tokenize_texts([text], tokenizer, starts=False)[0].tolist(), [])

    return [
        np.asarray(encode_continuation(answer, encode).ids, dtype=np.int32) if prompt else alone
        for (prompt, answer), alone in zip(pairs, answers, strict=True)
    ]


def _adds_space(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Whether each text gets a space in front, as with the tokenizers of Llama 2 and Mistral."""
    return "".join(tokenizer.tokenize("a")).startswith(("\u2581", "\u0120"))


def start_ids(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """The start token, if the tokenizer prepends one to each text, as those of Llama and Gemma do. Training texts start
    with it too, to match inference."""
    return [token for token in tokenizer.encode("")[:1] if token == tokenizer.bos_token_id]


def text_bytes(tokenizer: PreTrainedTokenizerBase, ids: list[int]) -> int:
    """Bytes of text that these tokens stand for. Each token of a byte tokenizer counts as one, also the end of a
    text."""
    if is_byte_tokenizer(tokenizer):
        return len(ids)
    text = tokenizer.decode(ids, skip_special_tokens=True)
    assert isinstance(text, str)
    return len(text.encode())


def _byte_characters() -> list[str]:
    """The printable character that stands for each byte in byte-level BPE (GPT-2's table, fixed in `tokenizers`)."""
    printable = {*range(0x21, 0x7E + 1), *range(0xA1, 0xAC + 1), *range(0xAE, 0xFF + 1)}
    characters, others = [], 0
    for byte in range(256):
        if byte in printable:
            characters.append(chr(byte))
        else:
            characters.append(chr(256 + others))
            others += 1
    return characters
