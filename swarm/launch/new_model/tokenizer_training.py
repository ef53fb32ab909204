"""Trains the tokenizer of a new model: byte-level BPE without normalization, which keeps any text unchanged."""

import json
import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, trainers

from swarm.config import RunConfig
from swarm.data.base.sample import Sample, utf8_size
from swarm.data.base.spread_sample import spread_sample
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.text_size import EXCERPT_CHARS, typical_samples
from swarm.data.text.tokenizer import UNTRAINED_TEMPLATE
from swarm.export.gguf_vocabulary import PRE_TOKENIZERS

END_OF_TEXT = "<|endoftext|>"
SPECIAL_TOKENS = (END_OF_TEXT, "<|im_start|>", "<|im_end|>")
FEWEST_TOKENS = 256 + len(SPECIAL_TOKENS)
CHAT_TEMPLATE = (
    "{% for message in messages %}"
    "{{ '<|im_start|>' + message['role'] + '\\n' + message['content'] + '<|im_end|>\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
_PATTERNS = {name: steps[0] for steps, name in PRE_TOKENIZERS.items()}
WORD_PATTERN = _PATTERNS["qwen35"]
"""Only some patterns are known to llama.cpp. This one keeps combining marks, such as the vowels of Hindi, within words.
It keeps digits apart, so no number of the text enters the vocabulary"""
UNMARKED_WORD_PATTERN = _PATTERNS["qwen2"]
"""Splits text without combining marks in the same way, and older versions of llama.cpp and Ollama know it too"""
NEGLIGIBLE_MARK_SHARE = 1e-4
SAMPLE_BYTES = 20_000_000
SAMPLE_BYTES_PER_TOKEN = 1000
LONGEST_TOKEN_BYTES = 24
"""In a script without spaces, a repeated sentence would otherwise become one token"""


class CorpusSample(NamedTuple):
    excerpts: list[str]
    """Excerpts from all over the corpus"""
    corpus_bytes: int


def sample_corpus(run: RunConfig) -> CorpusSample:
    """Read the run's only source. Raises SwarmError."""
    (source,) = run.named_sources().values()
    samples, share = typical_samples(source, LocalFiles())
    num_bytes = 0

    def read() -> Iterator[str]:
        nonlocal num_bytes
        for text in map(_plain_text, samples):
            num_bytes += utf8_size(text)
            yield from (text[start : start + EXCERPT_CHARS] for start in range(0, len(text), EXCERPT_CHARS))

    excerpts = spread_sample(read(), SAMPLE_BYTES, size=utf8_size)
    return CorpusSample(excerpts, round(num_bytes / share))


def train_tokenizer(excerpts: Sequence[str], vocabulary: int) -> dict[str, bytes]:
    """The files of a tokenizer with at most `vocabulary` tokens, by name."""
    excerpts = spread_sample(excerpts, SAMPLE_BYTES_PER_TOKEN * vocabulary, size=utf8_size)
    pattern = WORD_PATTERN if _has_marks(excerpts) else UNMARKED_WORD_PATTERN
    core = Tokenizer(models.BPE())
    words = pre_tokenizers.Split(Regex(pattern), behavior="isolated")
    core.pre_tokenizer = pre_tokenizers.Sequence(
        [words, pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)]
    )
    core.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocabulary,
        min_frequency=2,
        special_tokens=list(SPECIAL_TOKENS),
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        max_token_length=LONGEST_TOKEN_BYTES,
        show_progress=False,
    )
    core.train_from_iterator(excerpts, trainer)
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": END_OF_TEXT,
        "clean_up_tokenization_spaces": False,
        UNTRAINED_TEMPLATE: CHAT_TEMPLATE,
    }
    return {"tokenizer.json": core.to_str().encode(), "tokenizer_config.json": json.dumps(settings, indent=2).encode()}


def _has_marks(excerpts: Sequence[str]) -> bool:
    counts = Counter("".join(excerpts))
    marks = sum(count for character, count in counts.items() if unicodedata.category(character).startswith("M"))
    return marks > NEGLIGIBLE_MARK_SHARE * counts.total()


def _plain_text(sample: Sample) -> str:
    """The sample of a chat is JSON, whose syntax the model never sees."""
    if sample.kind != "chat" or not sample.text:
        return sample.prompt + sample.text
    chat = json.loads(sample.text)
    if "completion" in chat:
        return str(chat["prompt"] + chat["completion"])
    return "\n".join(str(message["content"]) for message in chat["messages"])
