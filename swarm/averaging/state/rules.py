"""Which rules of its format (config/formats.py) hold in the rounds of a run."""

from __future__ import annotations

from swarm.config import RunConfig
from swarm.config.formats import FORMAT_RULES, FormatRules, rules_of_format

__all__ = ["FORMAT_RULES", "FormatRules", "rules_of", "rules_of_format"]

_SYNC_RULES = {
    number: FormatRules(
        signs_work=rules.signs_work,
        is_protected=rules.is_protected,
        is_amendable=rules.is_amendable,
        has_final_versions=rules.has_final_versions,
    )
    for number, rules in FORMAT_RULES.items()
}
"""`sync` runs want the exact mean of all gradients, and have neither drift nor a contributor history"""


def rules_of(run: RunConfig) -> FormatRules:
    """The rules that hold in every round of a run."""
    return (_SYNC_RULES if run.averaging.method.is_exact else FORMAT_RULES)[run.lowest_format]
