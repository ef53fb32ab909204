"""Exports a run as a GGUF file and into Ollama, and compares the answers there with ours."""

import contextlib
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import torch

from swarm.checkpoint.scores.scorecard import prefers_greedy
from swarm.config import RunConfig
from swarm.data.replies.reply_parser import reply_parser
from swarm.data.templates.thought_tags import THINK
from swarm.data.text.completion_template import GO_TEMPLATE
from swarm.data.text.messages import REASONING
from swarm.data.text.template_traits import TemplateTraits
from swarm.data.text.tokenizer import BYTES
from swarm.errors import ConfigError, HomeError, SwarmError, one_line
from swarm.export.disk_space import check_disk_space
from swarm.export.export_privacy import is_private_model
from swarm.export.exported_tokenizer import exported_tokenizer, is_gguf_byte_model
from swarm.export.gguf_file import find_converter, why_converter_is_needed, write_gguf
from swarm.export.gguf_quantizer import write_quantized
from swarm.export.gguf_vocabulary import show_tokens
from swarm.export.hf_folder import scratch_folder
from swarm.export.other_programs import CAUSAL_ONLY, may_ignore_lm_head
from swarm.export.replaced_exports import keep_replaced
from swarm.export.run_export import export_run
from swarm.export.runtimes.ollama_model import OllamaModel
from swarm.export.runtimes.ollama_template import go_template
from swarm.host.files import replace_path
from swarm.inference.global_weights import GlobalWeights, Say
from swarm.inference.prompt_format import prompt_format_of_run
from swarm.inference.system_prompt import chat_rows
from swarm.inference.trained_template import with_trained_template
from swarm.model.architecture import architecture, checkpoint_config
from swarm.model.skeleton import skeleton_from_config

QUANTIZER_PROGRAM = "llama-quantize"
OTHER_MODEL = "llama.cpp and Ollama would not compute the trained model"
USE_FOLDER = "export a folder, and use it with swarm serve or transformers"


class Quantization(NamedTuple):
    name: str
    """Its name in llama.cpp and Ollama"""
    bytes_per_weight: float
    """An upper estimate, since some tensors keep more bits"""
    uses_llama_cpp: bool


def choose_quantization(bits: int) -> Quantization:
    """Choose the GGUF format for these bits. llama.cpp is used if it is installed, since only it can write the more
    accurate Q4_K_M."""
    has_llama_cpp = shutil.which(QUANTIZER_PROGRAM) is not None
    if bits == 8:
        return Quantization("Q8_0", 1.1, has_llama_cpp)
    return Quantization("Q4_K_M" if has_llama_cpp else "Q4_0", 0.8, has_llama_cpp)


def quantize_gguf(file: Path, quantization: Quantization) -> None:
    """Replace `file` with its quantized version. Raises SwarmError and OSError."""
    quantized = file.with_stem(quantization.name)
    quantize = _run_llama_quantize if quantization.uses_llama_cpp else write_quantized
    quantize(file, quantized, quantization.name)
    replace_path(quantized, file)


def _run_llama_quantize(source: Path, target: Path, type_name: str) -> None:
    command = [QUANTIZER_PROGRAM, str(source), str(target), type_name]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if done.returncode:
        why = " ".join(done.stderr.strip().splitlines()[-2:])[:500] or f"its exit code is {done.returncode}"
        raise SwarmError("llama.cpp cannot quantize the model", why=why, do="update it, or leave out --quantize")


def check_gguf_replaceable(file: Path) -> None:
    """Raise ConfigError if `file` exists and is not a GGUF file."""
    with contextlib.suppress(OSError), file.open("rb") as existing:
        if existing.read(4) in (b"GGUF", b""):
            return
    if file.exists():
        raise ConfigError(f"{file} is not a GGUF file: not overwritten", do="choose another name")


def ollama_options(run: RunConfig, base: str | None) -> str | None:
    """The further options that `swarm export --ollama` needs, with a leading space. None if Ollama would not compute
    the trained model. `base`: the model's folder."""
    try:
        config = checkpoint_config(run)
        rows = config.get_text_config().vocab_size
        tokenizer = exported_tokenizer(run, model_type=config.model_type, rows=rows, base=base)
    except SwarmError:  # the export would fail in the same way
        return None
    has_unknown_bytes = run.tokenizer == BYTES and not is_gguf_byte_model(run, model_type=config.model_type, rows=rows)
    if has_unknown_bytes or run.objective.has_prefix or may_ignore_lm_head(run, config):
        return None
    return " --converter LLAMA_CPP_FOLDER" if why_converter_is_needed(config, tokenizer) else ""


class GgufExport:
    """Converts a run's model to GGUF.

    Without `file`, a temporary one is written in the folder `scratch`. The default `dtype` is fp16, which keeps three
    more bits of the training's small changes than bf16. `bits`, `converter`: the values of --quantize and --converter.
    Raises ConfigError if the model cannot be converted, or would become another one."""

    def __init__(
        self,
        found: GlobalWeights,
        file: Path | None,
        *,
        scratch: Path,
        dtype: torch.dtype | None = None,
        bits: int | None = None,
        converter: Path | None = None,
        say: Say,
    ) -> None:
        self._file = file
        self._place = file or scratch / "swarm.gguf"
        self._dtype = dtype or torch.float16
        self._quantization = None if bits is None else choose_quantization(bits)
        config = checkpoint_config(found.run)
        rows = config.get_text_config().vocab_size
        self._found = found
        self._say = say
        self._tokenizer = exported_tokenizer(found.run, model_type=config.model_type, rows=rows, base=found.base)
        self._format = prompt_format_of_run(found.run, self._tokenizer, rows, found.files)
        if self._format.has_bidirectional_prompt:
            raise ConfigError(OTHER_MODEL, why=CAUSAL_ONLY, do=USE_FOLDER)
        if may_ignore_lm_head(found.run, config):
            raise ConfigError(OTHER_MODEL, why="they may ignore its trained LM head", do=USE_FOLDER)
        self._converter = find_converter(converter, config, self._tokenizer)

    def check_space(self, ollama: OllamaModel | None) -> None:
        """Raise DiskFull if the conversion or Ollama would run out of disk space."""
        count = skeleton_from_config(architecture(self._found.run)).model.num_parameters()
        plain = count * self._dtype.itemsize
        final = count * self._quantization.bytes_per_weight if self._quantization else plain
        elsewhere = "set TMPDIR to a folder" if self._file is None else "write the file"
        check_disk_space((self._place, 2 * plain), do=f"free some space, or {elsewhere} on another disk")
        if ollama is not None and (store := ollama.models_folder()) is not None:
            check_disk_space((self._place, final), (store, final), do="free some space, as with ollama rm")

    @contextlib.contextmanager
    def written(self) -> Iterator[Path]:
        """Convert the model, and yield the GGUF file. Raises SwarmError."""
        file = self._file
        place = self._place
        dtype = self._dtype
        self._say("converting the model to GGUF")
        with contextlib.ExitStack() as stack:
            try:
                made = stack.enter_context(scratch_folder(place)) / "model.gguf"
                with scratch_folder(made) as folder:
                    export_run(self._found, folder, dtype=dtype, say=self._say)
                    write_gguf(folder, made, name=self._found.run.name, dtype=dtype, converter=self._converter)
                show_tokens(made, reply_parser(self._tokenizer).shown_tokens)
                if self._quantization:
                    self._say(f"quantizing to {self._quantization.name}")
                    quantize_gguf(made, self._quantization)
                if is_private_model(self._found):
                    made.chmod(0o600)
                if file is not None and file.exists():
                    keep_replaced(file, time.strftime("%Y%m%d-%H%M%S", time.localtime(file.stat().st_mtime)), self._say)
                made = made if file is None else made.replace(file)
            except OSError as error:
                raise HomeError(
                    f"cannot write the GGUF file in {place.parent}",
                    why=one_line(error),
                    do="check permissions, and that there is free space for twice the model",
                ) from None
            yield made

    def add_to_ollama(self, model: OllamaModel, file: Path) -> None:
        """Create the Ollama model from a GGUF file. Raises SwarmError."""
        template = self._template_for(model)
        if model.exists:
            self._say(f"the earlier model is kept. To get it back: ollama cp {model.keep_previous()} {model.name}")
        ids = dict.fromkeys(token for token in (self._format.end, self._format.end_of_turn) if token is not None)
        stops = [str(self._tokenizer.convert_ids_to_tokens(token)) for token in ids]
        self._say("copying the model to Ollama, which lets every user of its machine ask it")
        system = self._format.system_prompt
        greedy = prefers_greedy(self._found.scorecard)
        model.create(file, template=template, system=system, stops=stops, greedy=greedy)

    def _template_for(self, model: OllamaModel) -> str | None:
        """None where Ollama does better with the file's own template. That lacks the tools which training adds."""
        if with_trained_template(self._tokenizer, self._found) is not self._tokenizer:
            return GO_TEMPLATE
        messages = (one for row in chat_rows(self._found.run, self._found.files) for one in row.get("messages", ()))
        thinks = any(one.get(REASONING) or THINK.end in one["content"] for one in messages)
        runs_jinja = model.runs_jinja()
        try:
            template, is_exact = go_template(self._tokenizer, thinks=thinks)
        except ConfigError:
            if runs_jinja:
                return None
            raise
        if runs_jinja and self._tokenizer.chat_template and (TemplateTraits(self._tokenizer).has_tools or not is_exact):
            return None
        if not is_exact:
            raise ConfigError(
                "this Ollama would not prompt the model as it was trained",
                why="before version 0.30, it can only approximate this chat template for chats with several turns",
                do="update Ollama, or use llama.cpp with --gguf",
            )
        return template
