"""Scores a model on RAFT, beside the commonest label and optionally beside another model."""

from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from swarm.evaluation.offline.raft_benchmark import RaftTask, commonest_label_score
from swarm.evaluation.offline.task_accuracy import OnProgress, ask_raft, average
from swarm.inference.opened_model import OpenedModel


def raft_report(
    target: OpenedModel,
    other: OpenedModel | None,
    tasks: Sequence[RaftTask],
    *,
    questions_max: int | None = None,
    on_progress: OnProgress = lambda what, done, total: None,
) -> dict[str, Any]:
    """The fields for --json. Each model is asked in its own prompt format, but both have the same room for examples."""
    models = {"raft": target} if other is None else {"raft": target, "raft_compared": other}
    context = min(model.trained_context - len(model.prompt_format.leading_ids) for model in models.values())
    report: dict[str, Any] = {
        "raft_context": context,
        "raft_commonest_label": {task.name: commonest_label_score(task, questions_max) for task in tasks},
    }
    for key, model in models.items():
        length = context + len(model.prompt_format.leading_ids)
        limited = replace(model, prompt_format=replace(model.prompt_format, sequence_length=length))
        scores = ask_raft(limited, tasks, questions_max=questions_max, on_progress=on_progress)
        report[key] = [asdict(score) for score in scores]
        report[f"{key}_average"] = average(scores)
    return report
