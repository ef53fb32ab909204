"""Exports a run as a GGUF file and into Ollama, and compares the answers there with ours."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch

from swarm.errors import ConfigError, HomeError, one_line
from swarm.inference.exported_tokenizer import exported_tokenizer
from swarm.inference.global_weights import GlobalWeights, Say
from swarm.inference.prompt_format import prompt_format_of_run
from swarm.inference.run_export import export_run
from swarm.inference.runtimes.ollama_model import OllamaModel
from swarm.inference.runtimes.ollama_template import go_template
from swarm.model.architecture import architecture
from swarm.model.export.gguf_file import find_converter, write_gguf
from swarm.model.export.hf_folder import scratch_folder


def check_gguf_replaceable(file: Path) -> None:
    """Raises ConfigError if `file` exists and is not a GGUF file."""
    with contextlib.suppress(OSError), file.open("rb") as existing:
        if existing.read(4) in (b"GGUF", b""):
            return
    if file.exists():
        raise ConfigError(f"{file} is not a GGUF file: not overwritten", do="choose another name")


class GgufExport:
    def __init__(self, found: GlobalWeights, *, converter: Path | None = None, say: Say) -> None:
        """`converter`: the value of --converter. Raises ConfigError if the model cannot be converted."""
        config = architecture(found.run)
        rows = config.get_text_config().vocab_size
        self._found, self._say = found, say
        self._tokenizer = exported_tokenizer(found.run, model_type=config.model_type, rows=rows, base=found.base)
        self._converter = find_converter(converter, config, self._tokenizer)
        self._format = prompt_format_of_run(found.run, self._tokenizer, rows)
        if self._format.has_bidirectional_prompt:
            say("warning: this model reads its prompt in both directions, which llama.cpp and Ollama cannot do")
        if config.model_type.startswith("gemma") and found.run.model.lora is None:
            say("warning: llama.cpp and Ollama may ignore the trained LM head of a Gemma model")

    @contextlib.contextmanager
    def written(self, file: Path | None, *, dtype: torch.dtype | None = None) -> Iterator[Path]:
        """Yields the GGUF file, which is temporary without `file`. Raises SwarmError.

        The default `dtype` is fp16, which keeps three more bits of the training's small changes than bf16."""
        dtype, place = dtype or torch.float16, file or Path(tempfile.gettempdir(), "swarm.gguf")
        with contextlib.ExitStack() as stack:
            try:
                made = stack.enter_context(scratch_folder(place)) / "model.gguf"
                with scratch_folder(made) as folder:
                    export_run(self._found, folder, dtype=dtype, say=self._say)
                    write_gguf(folder, made, name=self._found.run.name, dtype=dtype, converter=self._converter)
                made = made if file is None else made.replace(file)
            except OSError as error:
                raise HomeError(
                    f"cannot write the GGUF file in {place.parent}",
                    why=one_line(error),
                    do="check permissions, and that there is free space for twice the model",
                ) from None
            yield made

    def add_to_ollama(self, model: OllamaModel, file: Path) -> None:
        """Raises SwarmError."""
        template, is_exact = go_template(self._tokenizer)
        if not is_exact:
            self._say("warning: in Ollama, the chat template is only approximate for chats with several turns")
        ids = dict.fromkeys(token for token in (self._format.end, self._format.end_of_turn) if token is not None)
        stops = [str(self._tokenizer.convert_ids_to_tokens(token)) for token in ids]
        model.create(file, template=template, system=self._format.system_prompt, stops=stops)
