"""A conversation with a model. A chat model answers messages that are rendered with its tokenizer's chat template.
Any other model continues a text that consists of the whole conversation.

The user's lines and the model's answers follow each other. The oldest are forgotten if they and the next answer would
not fit into the context. Input and output are in swarm/cli/chat.py.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace

from swarm.data.replies.reply_parser import reply_parser
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.messages import Message
from swarm.errors import ConfigError
from swarm.inference.generation import TokenSampler, generate_tokens, text_to_ids
from swarm.inference.opened_model import OpenedModel


class Conversation:
    """A chat with a model, and its history.

    `max_tokens`: the longest answer. `context_length`: by default the model's. `warn` is told of each cut."""

    def __init__(
        self,
        target: OpenedModel,
        *,
        choose: TokenSampler,
        max_tokens: int,
        stop_at_newline: bool = False,
        context_length: int | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._target = target
        self._choose = choose
        self._max_tokens = max_tokens
        self._warn = warn
        self._context = target.check_context(context_length or target.trained_context)
        self._format = replace(target.prompt_format, sequence_length=self._context)
        self._room = max(1, self._context - len(self._format.leading_ids))
        self._stop = "\n" if stop_at_newline else None
        self._template = ChatTemplate(target.tokenizer) if target.prompt_format.is_chat else None
        self._parser = reply_parser(target.tokenizer)
        self._turns: list[tuple[str, str]] = []
        self.ids: list[int] = []
        """The token ids of the last answer"""
        self.thought = ""
        """What a reasoning model wrote before that answer"""
        self.cut_reason = ""
        """Why that answer was cut off, and what avoids it. It is empty if the answer is complete"""

    @property
    def turns(self) -> list[tuple[str, str]]:
        """The history, oldest first: each line with its answer."""
        return list(self._turns)

    def forget(self) -> None:
        self._turns = []

    def reply(self, line: str, *, goes_on: bool = False) -> Iterator[str]:
        """Generate a reply, and yield the whole answer so far after each token. It is added to the history even if the
        caller stops early. `goes_on`: a model without a chat template continues the line itself instead of starting a
        new one. One that has learned tasks always does."""
        goes_on = goes_on or self._format.continues_lines
        asked = line if goes_on or self._template is not None else line + "\n"
        self.ids = []
        self.thought = self.cut_reason = text = ""
        prompt = self._prompt(asked)
        limit = self._max_tokens
        if self._template is not None:  # plain text can continue without its beginning, but a chat cannot
            limit = min(limit, self._room - len(prompt) + 1)
        try:
            for token in generate_tokens(
                self._target.model, prompt, self._format, choose=self._choose, max_tokens=limit
            ):
                self.ids.append(token)
                text = self._answer(prompt, is_final=False)
                if self._stop is not None and self._stop in text:
                    text = text.partition(self._stop)[0]
                    yield text
                    return
                yield text
            if len(self.ids) == self._max_tokens:
                self.cut_reason = f"the answer was cut off after {limit:,} tokens. For a longer one, raise --max-tokens"
            elif len(self.ids) == limit:
                self.cut_reason = self._full_context("the answer was cut off", "Type /new, or ask a shorter question")
            if (final := self._answer(prompt, is_final=True)) != text:
                yield (text := final)
        finally:
            self._turns.append((asked, text))

    def _answer(self, prompt: list[int], *, is_final: bool) -> str:
        if self._template is None:
            return self._parser.text(self.ids)
        content, self.thought, _ = self._parser.parse(prompt, self.ids, is_final=is_final)
        return content.lstrip()  # some templates write a space before an answer

    def _prompt(self, asked: str) -> list[int]:
        """Token ids of the history and the new line. Old turns make room for the answer. A plain text that fills the
        whole context loses its beginning. Raises ConfigError for such a message, which is not answered in part."""
        room = self._room - min(self._max_tokens, self._room // 2)
        turns = list(self._turns)
        while len(ids := self._written(asked)) > room and self._turns:
            del self._turns[0]
        if len(ids) >= self._room and self._template is not None:
            self._turns = turns
            raise ConfigError(self._full_context(f"a prompt of {len(ids):,} tokens is too long", "Send it in parts"))
        if dropped := len(turns) - len(self._turns):
            what = "the oldest turn was" if dropped == 1 else f"the {dropped} oldest turns were"
            self._warn(self._full_context(f"{what} forgotten", "A lower --max-tokens leaves more room"))
        if len(ids) < self._room:
            return ids
        what = f"{len(ids) - room:,} tokens were cut from the beginning of the prompt"
        self._warn(self._full_context(what, "Send it in parts"))
        return ids[-room:]

    def _full_context(self, what: str, advice: str) -> str:
        if self._context < self._target.longest_context:
            advice = f"--context-length allows up to {self._target.longest_context:,}"
        return f"{what}, because the context has {self._context:,} tokens. {advice}"

    def _written(self, asked: str) -> list[int]:
        tokenizer = self._target.tokenizer
        if self._template is None:
            return text_to_ids(tokenizer, "".join(f"{line}{answer}\n" for line, answer in self._turns) + asked)
        said = [part for line, answer in self._turns for part in (("user", line), ("assistant", answer))]
        messages = [{"role": role, "content": content} for role, content in [*said, ("user", asked)]]
        return self._template.question_ids(with_system_message(self._target, messages))


def chat_prompt_ids(target: OpenedModel, messages: list[Message]) -> list[int]:
    """Token ids of a chat up to where the model answers. Raises the errors of `ChatTemplate.question_ids`."""
    return ChatTemplate(target.tokenizer).question_ids(with_system_message(target, messages))


def with_system_message(target: OpenedModel, messages: list[Message]) -> list[Message]:
    prompt = target.prompt_format.system_prompt
    has_own = messages[0]["role"] in ("system", "developer")
    return messages if has_own or not prompt else [{"role": "system", "content": prompt}, *messages]
