"""Settings: `RunConfig`, which all peers of a run share, and `PeerConfig`, which each machine chooses for itself.

Only the standard library and PyYAML are imported, so that `--help` does not wait for torch.
"""

from swarm.config.access import AccessConfig
from swarm.config.averaging import CHOSEN_IF_ADAPTIVE, AveragingConfig
from swarm.config.data import DataConfig, PhaseConfig, SourceConfig
from swarm.config.lora import LoraConfig
from swarm.config.packing import MAX_RUN_CONFIG_BYTES
from swarm.config.peer import MAX_FRAGMENTS, PeerConfig
from swarm.config.run import (
    ModelConfig,
    PipelineConfig,
    RunConfig,
    TrainConfig,
    canonical_json,
    load_run,
    run_from_dict,
    run_from_json,
)

__all__ = [
    "CHOSEN_IF_ADAPTIVE",
    "MAX_FRAGMENTS",
    "MAX_RUN_CONFIG_BYTES",
    "AccessConfig",
    "AveragingConfig",
    "DataConfig",
    "LoraConfig",
    "ModelConfig",
    "PeerConfig",
    "PhaseConfig",
    "PipelineConfig",
    "RunConfig",
    "SourceConfig",
    "TrainConfig",
    "canonical_json",
    "load_run",
    "run_from_dict",
    "run_from_json",
]  # fmt: skip
