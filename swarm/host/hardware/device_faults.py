"""The features of this process's GPU that have failed the device check, and that it therefore does without."""

import torch

COPY_STREAMS = "copy streams"
STAGE_CODEC = "the stage codec"
VARLEN_ATTENTION = "flash attention for packed rows"

_problems: dict[tuple[str, str], str] = {}
"""The problem of each feature that has failed, by device type and feature"""


def optimizer_feature(*, splits_weights: bool, bits: int) -> str:
    name = f"{bits}-bit moments" if bits else "Adafactor"
    return f"{name} for {'bfloat16' if splits_weights else 'fp32'} weights"


def avoid(device: torch.device, feature: str, problem: str) -> None:
    _problems[device.type, feature] = problem


def fault_of(device: torch.device, feature: str) -> str:
    """Why the device does without the feature, or ""."""
    return _problems.get((device.type, feature), "")


def faults_of(device: torch.device) -> dict[str, str]:
    return {feature: problem for (kind, feature), problem in _problems.items() if kind == device.type}
