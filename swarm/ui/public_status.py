"""Reduces the page's data to what other users of the machine may read: the numbers that are listed here."""

from collections.abc import Mapping
from typing import Any

STATES = ("starting", "training", "waiting", "paused", "leaving", "complete", "serving", "stopped", "failed")
_SCORE = "before after rows is_share"
ALLOWED: Mapping[str, Any] = {
    "progress": "tokens swarm_tokens trained_tokens total_tokens loss tokens_per_s peers versions fragments bytes_sent"
    " bytes_received download_bytes_sent data_parallel_bytes daily_bytes seconds_left memory_bytes learning_rate reward"
    " answer_tokens no_signal",
    "validations": "swarm_tokens loss right questions targets weights_time ranks_pairs reward reward_error"
    " answer_tokens left_out bits_per_byte general_loss",
    "rounds": "fragment version contributors tokens bytes_sent bytes_received seconds counted",
    "peers": "held loss tokens_per_s collects leaving",
    "contributors": "tokens share",
    "complete": {"result": {"tokens": "", "scores": _SCORE, "bits_per_byte": _SCORE, "general_loss": _SCORE}},
    "served": "is_chat",
    **dict.fromkeys(("counted", "times_less", "curve", "curve_start", "validations_start", "fragments"), ""),
    "is_last": "",
}
"""For each field, the fields that are allowed in it. A field that is not listed stays private."""


def public_status(document: Mapping[str, Any]) -> dict[str, Any]:
    """The numbers of a status that anyone may see. `document` is from `Dashboard.document`. The only word in the result
    is one of `STATES`."""
    state = document["activity"]["state"]
    return {**_numbers(document, ALLOWED), "activity": {"state": state if state in STATES else ""}, "is_public": True}


def _numbers(value: Any, allowed: Mapping[str, Any] | str) -> Any:
    if isinstance(value, Mapping):
        fields = dict.fromkeys(allowed.split(), "") if isinstance(allowed, str) else allowed
        return {key: _numbers(value[key], inner) for key, inner in fields.items() if key in value}
    if isinstance(value, list | tuple):
        return [_numbers(item, allowed) for item in value]
    return value if isinstance(value, int | float) else None
