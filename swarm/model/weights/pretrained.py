"""Loads a folder or hub id with transformers' own loader, for inference."""

from typing import Any

from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForMultimodalLM, PreTrainedModel

from swarm.model.weights.quantized_weights import DECODED_METHODS, quantization_method
from swarm.model.wrappers import is_wrapper, lacks_causal_class


def load_pretrained(source: str, *, with_towers: bool = False, **options: Any) -> PreTrainedModel:
    """`from_pretrained` of the class that the checkpoint needs. `with_towers`: a multimodal model is needed even if
    transformers can load its language model alone."""
    config = AutoConfig.from_pretrained(source, revision=options.get("revision"), trust_remote_code=False)
    if quantization_method(config) in DECODED_METHODS:
        config.quantization_config["dequantize"] = True  # their kernels are code from the hub
        options["config"] = config
    has_towers = with_towers or (is_wrapper(config) and lacks_causal_class(config))
    auto: Any = AutoModelForMultimodalLM if has_towers else AutoModelForCausalLM
    model: PreTrainedModel = auto.from_pretrained(source, trust_remote_code=False, **options)
    return model
