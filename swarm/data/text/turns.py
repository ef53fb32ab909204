"""The turns of a chat, and excerpts of it in which every answer still has its question."""

from __future__ import annotations

from swarm.data.text.messages import Message

_SYSTEM_ROLES = ("system", "developer")


class Turns:
    """A turn is a question with its answer, or a further step of the assistant, such as one after a tool's result."""

    def __init__(self, messages: list[Message]) -> None:
        self._messages = messages
        start = next((at for at, message in enumerate(messages) if message["role"] not in _SYSTEM_ROLES), len(messages))
        self._starts, self._questions = [start], [slice(0, 0)]
        question, has_answer = slice(start, start), False
        for at in range(start, len(messages)):
            role = messages[at]["role"]
            if has_answer and role != "tool":
                self._starts.append(at)
                self._questions.append(question if role == "assistant" else slice(0, 0))
                has_answer = False
            if role == "assistant" and at > self._starts[-1]:
                question = slice(self._starts[-1], at)
            has_answer = has_answer or role == "assistant"
        self._starts.append(len(messages))

    def __len__(self) -> int:
        return len(self._questions)

    def excerpt(self, first: int, last: int, *, context: int = 0) -> list[Message]:
        """The system prompt and the turns [first, last), after up to `context` earlier ones that are not learnt."""
        begin, starts = max(0, first - context), self._starts
        given = self._messages[: starts[0]] + self._messages[self._questions[begin]]
        given += [{**message, "weight": 0} for message in self._messages[starts[begin] : starts[first]]]
        return given + self._messages[starts[first] : starts[last]]
