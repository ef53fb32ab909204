"""The current model of a home folder as a transformers or PEFT model, for use in Python.

It goes through a temporary export, so it is exactly what `swarm export` and `from_pretrained` give.
"""

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from transformers import PreTrainedTokenizerBase

from swarm.export import run_export
from swarm.export.merged_weights import original_dtype
from swarm.host.hardware.device import choose_device
from swarm.host.libraries.bitsandbytes_import import import_peft
from swarm.inference import global_weights
from swarm.inference.global_weights import Which
from swarm.inference.model_placement import explained_memory_errors
from swarm.inference.opened_model import load_export
from swarm.model.support.extras import composite_prefixes
from swarm.model.weights.pretrained import load_pretrained


def load_current_model(
    home: Path,
    *,
    run_id: str | None = None,
    base: str | None = None,
    which: Which = "auto",
    as_peft: bool = False,
    device: str = "cpu",
    dtype: torch.dtype | None = None,
    say: Callable[[str], None] = lambda text: None,
) -> tuple[Any, PreTrainedTokenizerBase]:
    """(model in eval mode, tokenizer) of a checkpoint in a home folder or a run's folder. The peer may be running.

    Adapters are merged into a plain transformers model. With `as_peft` the result is a `PeftModel` instead, with
    trainable adapters on the base as it was in training. `dtype`: by default that of the original model. `base`: the
    folder of the frozen base, if it is not the one that the peer used. Raises SwarmError.
    """
    chosen, _ = choose_device(device, 0)
    found = global_weights.from_folder(home, run_id=run_id, base=base, with_base=not as_peft, say=say, which=which)
    # Windows cannot delete files that the loaded model maps
    with tempfile.TemporaryDirectory(prefix="swarm-", ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary, "model")
        adapters = Path(temporary, "adapters")
        run_export.export_run(found, folder, dtype=dtype or original_dtype(found), with_adapters=not as_peft, say=say)
        model: Any
        model, tokenizer = load_export(folder)
        if as_peft and composite_prefixes(found.run):  # the adapters are named for the multimodal model
            model = load_pretrained(str(folder), with_towers=True)
        model.name_or_path = model.config.name_or_path = found.run.model.source or ""
        if as_peft:
            run_export.export_adapter(found, adapters)
            peft = import_peft()
            model = peft.PeftModel.from_pretrained(model, str(adapters), is_trainable=True, torch_device="cpu")
    with explained_memory_errors():
        return model.to(chosen).eval(), tokenizer
