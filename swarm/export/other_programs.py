"""What llama.cpp, Ollama and vLLM get wrong without an error. The start of a run tells it, and so does the export."""

from transformers import PreTrainedConfig

from swarm.config import RunConfig

ALWAYS_TIED = ("gemma", "cohere")
"""Prefixes of the families in which some of them use the embedding as the LM head, whatever the config says"""
CAUSAL_ONLY = "this model reads its prompt in both directions, which llama.cpp and Ollama cannot do"


def expect_tied_lm_head(config: PreTrainedConfig) -> bool:
    return str(config.get_text_config().model_type).startswith(ALWAYS_TIED)


def may_ignore_lm_head(run: RunConfig, config: PreTrainedConfig) -> bool:
    """Whether the run trains an LM head that they may ignore."""
    return expect_tied_lm_head(config) and (run.model.lora is None or bool(run.model.lora.token_ids))
