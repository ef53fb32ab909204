"""RAFT's protocol end to end, with models that know, guess, or know nothing; and the run's own tasks."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest
import torch

from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation.dataset import make_dataset
from swarm.evaluation.offline.evaluation_report import tables
from swarm.evaluation.offline.raft_benchmark import FIELDS, RaftRow, RaftTask, questions, row_text
from swarm.evaluation.offline.raft_report import raft_report
from swarm.evaluation.offline.task_accuracy import Score, ask_questions, ask_raft, average
from swarm.inference.generation import PromptFormat
from swarm.inference.opened_model import OpenedModel
from tests.unit.data.raft_support import LABELS, made_up


class Student:
    """Answers each prompt with what a function says of it, letter by letter; knows a prompt by its end."""

    def __init__(self, says: Callable[[str], str], ends: str = ":") -> None:
        self.says, self.ends = says, ends
        self.prompts: list[str] = []
        self.tokens: list[int] = []
        self.left: list[int] = []

    def loss(self, batch: Batch, *, on_progress: object = None) -> tuple[float, int]:
        raise NotImplementedError

    def next_logits(self, ids: Sequence[int], *, prefix: int = 0) -> torch.Tensor:
        if not self.left:
            self.prompts.append(bytes(ids).decode(errors="replace"))
            self.left = [*self.says(self.prompts[-1]).encode(), 256]
            self.tokens.append(len(ids))
        found = self.left.pop(0)
        if found in (10, 256):  # a line's end, after which nobody asks on
            self.left = []
        return torch.nn.functional.one_hot(torch.tensor(found), 300).float()


def target(student: Student, *, length: int = 4096) -> OpenedModel:
    return OpenedModel(
        "a student", student, byte_tokenizer(), 300, PromptFormat(sequence_length=length, end=256, num_tokens=257)
    )


def task(name: str = "ade_corpus_v2") -> RaftTask:
    rows = tuple(RaftRow(row_text(FIELDS[name], row), row["Label"]) for row in made_up(name))
    return RaftTask(name, rows, LABELS, "Label the sentence.")


def test_perfect_model_scores_one_on_the_published_prompts() -> None:
    known = {question.prompt.asked: question.right for question in questions(task())}
    student = Student(lambda prompt: f" {known[prompt.split(chr(10) * 2)[-1]]}\nSentence: and so on")
    heard: list[tuple[str, int, int]] = []
    (score,) = ask_raft(target(student), [task()], on_progress=lambda *what: heard.append(what))
    assert score == Score("ade_corpus_v2", 120, 1.0, 1.0)
    assert student.prompts == [question.prompt.text() for question in questions(task())]
    assert heard[-1] == ("ade_corpus_v2", 120, 120) and len(heard) == 120


def test_constant_answer_scores_its_share_of_the_labels() -> None:
    asked = list(questions(task()))
    share = sum(question.right == "ADE-related" for question in asked) / len(asked)
    (score,) = ask_raft(target(Student(lambda prompt: "ade-related.\n")), [task()])
    assert score.quasi_exact_match == pytest.approx(share) and 0 < share < 1
    assert score.macro_f1 == pytest.approx(2 * share / (1 + share) / 2), "nothing for the other label"


def test_answer_with_extra_words_is_wrong() -> None:
    (score,) = ask_raft(target(Student(lambda prompt: " not ADE-related, I think" * 5)), [task()], questions_max=3)
    assert score == Score("ade_corpus_v2", 9, 0.0, 0.0)


def test_the_answer_has_thirty_tokens_at_most() -> None:
    student = Student(lambda prompt: "x" * 100)
    ask_raft(target(student), [task()], questions_max=1)
    assert len(student.left) == 100 + 1 - 3 * 30, "three trials"


def test_last_examples_are_dropped_from_a_full_context() -> None:
    whole = next(questions(task())).prompt
    room = len(whole.text(2).encode()) + 30
    student = Student(lambda prompt: "\n")
    (score,) = ask_raft(target(student, length=room), [task()], questions_max=1)
    assert student.prompts[0] == whole.text(2) and score.shortened == 3
    assert max(student.tokens) + 30 <= room + 1
    tiny = Student(lambda prompt: "\n")
    ask_raft(target(tiny, length=40), [task()], questions_max=1)
    assert all(prompt.endswith("\nLabel:") and len(prompt) == 10 for prompt in tiny.prompts), "the question stays"


def test_the_average_is_over_tasks() -> None:
    scores = [Score("a", 120, 0.5, 0.25), Score("b", 6, 1.0, 0.75)]
    assert average(scores) == {"quasi_exact_match": 0.75, "macro_f1": 0.5}


def ask_tasks(model: OpenedModel, examples, **how) -> list[Score]:
    rows = {name: [{"task": task, "answer": answer} for task, answer in pairs] for name, pairs in examples.items()}
    return ask_questions(model, make_dataset(rows, [], model.tokenizer, length=10_000, is_scored=True), **how)[0]


EXAMPLES = {
    "sums": [("2 and 3. A:", "2 and 3 are 5. The answer is 5."), ("4 and 4. A:", "4 and 4 are 8. The answer is 8.")],
    "colours": [("sky? A:", "blue"), ("grass? A:", "green")],
}


def test_of_a_chain_of_thought_the_answer_counts() -> None:
    says = {
        "2 and 3. A:": "Let me see.The answer is 5!",
        "4 and 4. A:": "the answer is 9",
        "sky? A:": " Blue.",
        "grass? A:": "blue\n",
    }
    heard: list[tuple[str, int, int]] = []
    found = ask_tasks(target(Student(says.__getitem__)), EXAMPLES, on_progress=lambda *what: heard.append(what))
    assert [(score.name, score.questions, score.quasi_exact_match) for score in found] == [
        ("sums", 2, 0.5),
        ("colours", 2, 0.5),
    ]
    assert list(dict.fromkeys(heard)) == [("answers", done, 4) for done in range(5)]


def test_an_answer_of_several_lines_is_read_to_its_end() -> None:
    pairs = {"x": [("q:", "one\ntwo\nThe answer is 3")]}

    class Patient(Student):
        def next_logits(self, ids: Sequence[int], *, prefix: int = 0) -> torch.Tensor:
            if not self.left:
                self.left = [*b"1\n2\nThe answer is 3", 256]
            return torch.nn.functional.one_hot(torch.tensor(self.left.pop(0)), 300).float()

    assert ask_tasks(target(Patient(str)), pairs)[0].quasi_exact_match == 1.0


def test_letters_signs_and_decimal_points_count() -> None:
    says = {"one:": "A", "two:": "5", "three:": "15", "four:": "a."}
    pairs = list(zip(says, ["A", "-5", "1.5", "A"], strict=True))
    (score,) = ask_tasks(target(Student(says.__getitem__)), {"x": pairs})
    assert (score.quasi_exact_match, score.macro_f1) == (0.5, pytest.approx(1 / 3))


def test_endless_answer_is_cut_off() -> None:
    student = Student(lambda prompt: "a" * 500)
    assert ask_tasks(target(student), {"x": [("q:", "abcd")]})[0].quasi_exact_match == 0.0
    assert len(student.left) == 501 - (2 * 4 + 8)


@pytest.mark.slow
def test_compared_models_see_the_same_examples() -> None:
    prompt = next(questions(task())).prompt.text(2)
    room = len(prompt.encode()) + 30
    students = [Student(lambda prompt, label=label: f"{label}\n") for label in LABELS]
    short_rows = replace(target(students[0], length=64), max_positions=room)
    report = raft_report(short_rows, target(students[1]), [task()])
    assert students[0].prompts == students[1].prompts and students[0].prompts[0] == prompt
    trained, original = (100 * report[key][0]["quasi_exact_match"] for key in ("raft", "raft_compared"))
    _, heads, rows = tables(report | {"labels": ["original", "trained"]})[-1]
    assert heads == ["task", "commonest label", "original", "trained"] and trained != original
    assert rows[-1] == ["average", *(f"{score:.1f}" for score in (max(trained, original), original, trained))]
