"""Chooses the chat template with which a run's model is asked as it was trained."""

import copy
from itertools import chain

from transformers import PreTrainedTokenizerBase

from swarm.data.templates.named_templates import rewrite_templates
from swarm.data.text.cell_values import ignore_note
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.completion_template import completion_template
from swarm.data.text.rendered_rows import RenderedRows
from swarm.data.text.tokenizer import start_ids
from swarm.inference.global_weights import GlobalWeights
from swarm.inference.system_prompt import chat_rows


def with_trained_template(tokenizer: PreTrainedTokenizerBase, found: GlobalWeights) -> PreTrainedTokenizerBase:
    """The tokenizer, or a copy with the `completion_template` if no row of the run had the chat template. Where this
    machine lacks the rows, the samples of the scorecard stand for them."""
    rows = ((row.get("prompt"), row.get("completion", "")) for row in chat_rows(found.run, found.files))
    samples = []
    if found.scorecard is not None and {one.format for one in found.run.sources.values()} == {"chat"}:
        samples = [(None if one.is_chat else one.prompt, one.expected) for one in found.scorecard.samples]
    rendered = RenderedRows(tokenizer, ChatTemplate(tokenizer), ignore_note)
    had_template = (prompt is None or rendered.split(prompt, answer) for prompt, answer in chain(samples, rows))
    if next(had_template, True) or any(had_template):
        return tokenizer
    changed = copy.copy(tokenizer)
    rewrite_templates(changed, lambda name, source: completion_template(source, start=bool(start_ids(tokenizer))))
    return changed
