"""Writes the tokenizer of an export into a GGUF file.

llama.cpp does not read tokenizer.json. It has its own SentencePiece and byte-level BPE, and knows the rule by which the
latter splits text into words only by name.
"""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from gguf import GGUFReader, GGUFWriter, Keys, TokenType
from transformers import PreTrainedTokenizerBase

_WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|%s| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
_WORDS_WITH_MARKS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)
PRE_TOKENIZERS: dict[tuple[str, ...], str] = {
    ("ByteLevel",): "gpt-2",
    ("Digits", "ByteLevel"): "smollm",
    (_WORDS % r"\p{N}{1,3}",): "llama-bpe",
    (_WORDS % r"\p{N}",): "qwen2",
    (_WORDS_WITH_MARKS,): "qwen35",
}
"""The steps that split a text -> llama.cpp's name for them"""
_SPACE = "\u2581"


def pre_tokenizer_name(tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Return llama.cpp's name for how the tokenizer splits text. It is "default" for SentencePiece, and None if it is
    not known."""
    core = _core(tokenizer)
    if core.get("model", {}).get("type") != "BPE":
        return None
    if core["model"].get("byte_fallback"):
        return "default"
    whole = core["pre_tokenizer"] or {"type": "None"}
    steps = whole.get("pretokenizers", [whole])
    if any(step.get("add_prefix_space") or step.get("individual_digits") is False for step in steps):
        return None
    splitting = [step for step in steps if step.get("use_regex", True)]
    return PRE_TOKENIZERS.get(tuple(step.get("pattern", {}).get("Regex", step["type"]) for step in splitting))


def add_vocabulary(writer: GGUFWriter, tokenizer: PreTrainedTokenizerBase, *, rows: int, stops: Sequence[int]) -> None:
    """Write a tokenizer into a GGUF file. `rows`: the size of the embedding. `stops`: the ids of the tokens that end an
    answer."""
    model = _core(tokenizer)["model"]
    name = pre_tokenizer_name(tokenizer)
    added = tokenizer.added_tokens_decoder
    assert name is not None
    is_sentencepiece = name == "default"
    known = {index: token for token, index in tokenizer.get_vocab().items()}
    tokens = [known.get(index, f"[PAD{index}]") for index in range(rows)]

    def token_type(index: int) -> TokenType:
        if index in added:
            return TokenType.CONTROL if added[index].special or index in stops else TokenType.USER_DEFINED
        if is_sentencepiece and re.fullmatch(r"<0x[0-9A-F]{2}>", tokens[index]):
            return TokenType.BYTE
        return TokenType.NORMAL if index in known else TokenType.UNUSED

    writer.add_tokenizer_model("llama" if is_sentencepiece else "gpt2")
    writer.add_tokenizer_pre(name)
    writer.add_token_list(tokens)
    writer.add_token_types([token_type(index) for index in range(rows)])
    if is_sentencepiece:  # it first merges the pair whose result has the highest score
        ranks = {"".join(pair): rank for rank, pair in reversed(list(enumerate(model["merges"])))}
        writer.add_token_scores([-float(ranks.get(token, len(model["merges"]))) for token in tokens])
        # llama.cpp has one setting for the start of a text and for the text after a chat marker
        probe = f"{tokenizer.eos_token}a" if tokenizer.chat_template else "a"
        writer.add_add_space_prefix(_SPACE in "".join(tokenizer.tokenize(probe)))
    else:
        writer.add_token_merges([" ".join(pair) for pair in model["merges"]])
    end = int(tokenizer.eos_token_id)
    start = tokenizer.bos_token_id
    writer.add_eos_token_id(end)
    writer.add_bos_token_id(end if start is None else start)
    writer.add_add_bos_token(start is not None and tokenizer.encode("")[:1] == [start])
    others = [token for token in stops if token != end]
    for add, token in zip((writer.add_eot_token_id, writer.add_eom_token_id), reversed(others), strict=False):
        add(token)
    if templates := tokenizer.chat_template:
        named = {"default": templates} if isinstance(templates, str) else templates
        # llama.cpp sets `date_string` to today, which would replace the date that Llama 3 was trained with
        fixed = {name: re.sub(r"\bdate_string\b", "training_date", source) for name, source in named.items()}
        writer.add_chat_template([{"name": name, "template": source} for name, source in fixed.items()])


def show_tokens(file: Path, tokens: Sequence[int]) -> None:
    """Make llama.cpp print these tokens. It hides control tokens, and each special token is written as one."""
    reader = GGUFReader(file, "r+")
    types = reader.fields[Keys.Tokenizer.TOKEN_TYPE]
    for token in tokens:
        if token < len(types.data) and (kind := types.parts[types.data[token]])[0] == TokenType.CONTROL:
            kind[0] = TokenType.USER_DEFINED
    reader.data.flush()


def _core(tokenizer: PreTrainedTokenizerBase) -> dict[str, Any]:
    backend = getattr(tokenizer, "backend_tokenizer", None)
    return {} if backend is None else dict(json.loads(backend.to_str()))
