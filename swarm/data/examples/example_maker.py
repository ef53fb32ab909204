"""Turns samples into training examples, according to the source's format and the phase's objective."""

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import numpy as np
from transformers import PreTrainedTokenizerBase

from swarm.config.data import CHAT_FORMATS
from swarm.config.objectives import OBJECTIVE_SPECS
from swarm.data.base.sample import Objective, TrainingExample
from swarm.data.examples.chat_examples import HOW_TO_KEEP, ChatExamples
from swarm.data.examples.few_shot import SampleGroup, render_prompt_and_answer
from swarm.data.examples.long_texts import TextCutter
from swarm.data.examples.objectives import DENOISERS_BY_OBJECTIVE, CausalObjective, cuts_tasks, make_objective
from swarm.data.examples.post_training import PairRows, PromptRows
from swarm.data.examples.row_packing import PackedRow
from swarm.data.examples.task_rows import TaskRowExamples
from swarm.data.text.special_tokens import SpecialTokens, document_separator
from swarm.data.text.tokenizer import tokenize_answers, tokenize_texts, without_end


class ExampleMaker(Protocol):
    def make(self, groups: Sequence[SampleGroup], rng: np.random.RandomState) -> Iterator[TrainingExample | PackedRow]:
        """The examples of these groups, or finished rows. The same `rng` state gives the same examples."""


class WordedExamples:
    """An ExampleMaker for documents and tasks. Tasks are rendered with a prompt template first."""

    def __init__(
        self,
        objective: Objective,
        tokenizer: PreTrainedTokenizerBase,
        *,
        length: int,
        end: int,
        warn: Callable[[str], None],
        cut_prompts: bool = True,
    ) -> None:
        self._cut_prompts = cut_prompts
        self._objective = objective
        self._tokenizer = tokenizer
        self._length = length
        self._warn = warn
        self._has_warned = False
        self._cutter = TextCutter(tokenizer, length)
        self._end = str(tokenizer.convert_ids_to_tokens(end))

    def make(self, groups: Sequence[SampleGroup], rng: np.random.RandomState) -> Iterator[TrainingExample]:
        """Turn tasks into training examples. Warns once about tasks that are too long. Documents continue in further
        rows."""
        texts = [render_prompt_and_answer(group, rng) for group in groups]
        texts = [(asked, without_end(answer, self._tokenizer, self._end)) for asked, answer in texts]
        if cuts_tasks(self._objective):
            texts = [(self._cutter.cut(asked), self._cutter.cut(said) if asked else said) for asked, said in texts]
        # the prompt of a document is empty, and its text may begin with the start token
        heads = [asked or answer for asked, answer in texts]
        tails = [(asked, answer if head == asked else "") for (asked, answer), head in zip(texts, heads, strict=True)]
        prompts = tokenize_texts(heads, self._tokenizer)
        answers = tokenize_answers(tails, self._tokenizer)
        num_long = 0
        for group, (asked, _), prompt, answer in zip(groups, texts, prompts, answers, strict=True):
            ids = np.concatenate([prompt, answer])
            # few-shot examples only fill the room that their task leaves, so it is no loss if the first one is cut
            is_long = bool(asked) and len(group.samples) == 1 and len(ids) >= self._length
            num_long += is_long
            if self._cut_prompts or not (is_long and len(prompt) > (self._length - 1) // 2):
                yield from self._objective.examples(ids, rng, prompt=len(prompt) if asked else 0)
        if num_long and not self._has_warned:
            self._has_warned = True
            self._warn(
                f"{num_long:,} of {len(groups):,} tasks read are longer than a row ({self._length:,} tokens), and are "
                f"cut{'' if self._cut_prompts else ', or left out if their prompt would be'}. {HOW_TO_KEEP}"
            )


class MixedExamples:
    """An ExampleMaker for chats or tasks, which may have documents among them."""

    def __init__(self, prompted: ExampleMaker, documents: ExampleMaker) -> None:
        self._prompted = prompted
        self._documents = documents

    def make(self, groups: Sequence[SampleGroup], rng: np.random.RandomState) -> Iterator[TrainingExample | PackedRow]:
        yield from self._prompted.make([group for group in groups if group.samples[-1].prompt], rng)
        if documents := [group for group in groups if not group.samples[-1].prompt]:
            yield from self._documents.make(documents, rng)


def make_example_maker(
    format_name: str,
    objective: str,
    tokenizer: PreTrainedTokenizerBase,
    special: SpecialTokens,
    *,
    length: int,
    longest_row: int = 0,
    train_on_inputs: bool = False,
    warn: Callable[[str], None] = lambda text: None,
    fill_rows: bool = False,
    cut_prompts: bool = True,
) -> ExampleMaker:
    """Choose how samples of this format become examples for this objective. `length` is the row length; `fill_rows` and
    `cut_prompts` are those of the source. With a larger `longest_row`, chats, pairs and tasks stay whole up to that
    length. Raises ConfigError if the length or the vocabulary does not suit the objective."""
    spec = OBJECTIVE_SPECS.get(objective)
    has_windows = format_name == "text" or fill_rows or objective in DENOISERS_BY_OBJECTIVE
    longest = length if has_windows else max(length, longest_row)
    if spec and spec.compares_pairs:
        return PairRows(
            tokenizer, length=length, longest_row=longest, end=special.end, warn=warn, cut_prompts=cut_prompts
        )
    if spec and spec.samples_answers:
        return PromptRows(length=length, end=special.end)
    learned = make_objective(objective, sequence_length=longest, special=special)
    if format_name in CHAT_FORMATS:
        chats = ChatExamples(
            tokenizer,
            length=longest,
            end=special.end,
            train_on_inputs=train_on_inputs,
            cut_prompts=cut_prompts,
            warn=warn,
        )
        end = document_separator(tokenizer)
        causal = CausalObjective(length, end)
        return MixedExamples(chats, WordedExamples(causal, tokenizer, length=length, end=end, warn=warn))
    worded = WordedExamples(
        learned, tokenizer, length=longest, end=special.end, warn=warn, cut_prompts=cut_prompts or has_windows
    )
    if fill_rows:
        return MixedExamples(TaskRowExamples(learned, tokenizer, length=length, end=special.end), worded)
    return worded
