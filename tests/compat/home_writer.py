"""Makes the inputs of a stored home, and runs the commands of a release on them. write_homes.py has the homes."""

import csv
import json
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pyarrow.parquet
import torch
import transformers
import yaml
from safetensors import safe_open

from swarm.data.text.tokenizer import byte_tokenizer
from tests.compat import watched
from tests.compat.program import PATIENCE_S, Program
from tests.compat.stored_homes import weights_digest

TOKENS = {"vocab_size": 257, "bos_token_id": 256, "eos_token_id": 256}
LLAMA = {
    "model_type": "llama",
    "num_hidden_layers": 2,
    "hidden_size": 8,
    "intermediate_size": 16,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
    "tie_word_embeddings": True,
    **TOKENS,
}
WIDE = {**LLAMA, "hidden_size": 16}
"""Its embedding has enough values for optimizer states of 8 bits"""
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


class Writer:
    """Types the commands of one release in one folder."""

    def __init__(self, name, folder, releases, scratch, first_port):
        self.folder, self.scratch, self.peers, self.record = folder, scratch, {}, {}
        release = name.partition("-")[0]
        self.number = int(release.partition(".")[2])
        self.first_port = first_port
        self.program = releases / release
        self.environment = os.environ | {"PYTHONPATH": str(self.program), "HOME": str(folder / "user")}

    def check_program(self):
        """If the release's folder were missing, the installed program would write its homes."""
        found = self.python("-c", "import swarm; print(swarm.__file__)").strip()
        if not Path(found).is_relative_to(self.program):
            raise RuntimeError(f"the program is {found}, which is not in {self.program}")

    def documents(self, *, first=0, count=200, sentences=5, extra=""):
        draw = random.Random(first)
        animals, verbs = ("fox", "dog", "hen", "owl"), ("sees", "follows", "greets")
        return [
            " ".join(
                f"<{number:03}> The {draw.choice(animals)} {draw.choice(verbs)} the {draw.choice(animals)}{extra}."
                for _ in range(sentences)
            )
            for number in range(first, first + count)
        ]

    def letters(self, **options):
        (self.folder / "letters").mkdir()
        for number, text in enumerate(self.documents(**options)):
            (self.folder / "letters" / f"{number:03}.txt").write_text(text + "\n")
        return "letters"

    def books(self):
        """Files of over 32 KiB, of which pieces are held out. Each number occurs once, so it is in only one piece."""
        (self.folder / "books").mkdir()
        for first in 0, 330, 660:
            texts = self.documents(first=first, count=330)
            paragraphs = [text[:6] + re.sub(r"<\d+> ", "", text[6:]) for text in texts]
            (self.folder / "books" / f"{first:03}.txt").write_text(" ".join(paragraphs) + "\n")
        return "books"

    def rows(self, name="rows.jsonl", *, row=lambda text: {"text": text}, **options):
        lines = [json.dumps(row(text), ensure_ascii=False) + "\n" for text in self.documents(**options)]
        (self.folder / name).write_text("".join(lines))
        return name

    def chats(self, name="chats.jsonl", **options):
        def chat(text):
            return {"messages": [{"role": "user", "content": text[:5]}, {"role": "assistant", "content": text}]}

        return self.rows(name, row=chat, sentences=2, **options)

    def table(self, name="table.csv", **options):
        with (self.folder / name).open("w", newline="") as file:
            rows = [(text[:5], text) for text in self.documents(sentences=2, **options)]
            csv.writer(file).writerows([("question", "answer"), *rows])
        return name

    def hub_data(self, name, file, rows, *, revision="main"):
        path = self.folder / watched.HUB / "datasets" / name / revision / file
        path.parent.mkdir(parents=True)
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)

    def install_example_plugin(self):
        """The release's own copy is stored, since users do not update their plug-ins together with swarm."""
        example, packages = self.program / "examples" / "swarm-sparseloco", self.folder / watched.PACKAGES
        info = packages / "swarm_sparseloco-1.0.dist-info"
        info.mkdir(parents=True)
        shutil.copy(example / "swarm_sparseloco.py", packages)
        (info / "METADATA").write_text("Name: swarm-sparseloco\nVersion: 1.0\n")
        groups = tomllib.loads((example / "pyproject.toml").read_text())["project"]["entry-points"]
        with (info / "entry_points.txt").open("w") as file:
            for group, entries in groups.items():
                print(f"[{group}]", *(f"{name} = {value}" for name, value in entries.items()), sep="\n", file=file)

    def model(self, config=WIDE, *, folder="model"):
        torch.manual_seed(0)
        config = transformers.AutoConfig.for_model(**config, initializer_range=0.2)
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(self.folder / folder)
        tokenizer = byte_tokenizer()
        tokenizer.chat_template = CHAT_TEMPLATE
        tokenizer.save_pretrained(self.folder / folder)
        return f"./{folder}"

    def run_file(self, text, *, total_tokens=3_000_000, model=None, train=(), averaging=(), **more):
        """Returns the command that starts it."""
        files = self.folder / text
        document = {
            "name": "tiny",
            "model": model or {"config": LLAMA},
            "fragments": 2,
            "data": {"files": [f"{files}/*.txt" if files.is_dir() else str(files)], "held_out_percent": 10.0},
            "train": {
                "sequence_length": 64,
                "batch_sequences": 4,
                "total_tokens": total_tokens,
                "warmup_tokens": 1000,
                "learning_rate": 0.01,
                **dict(train),
            },
            "averaging": {"tokens_per_round": 4000, **dict(averaging)},
            **more,
        }
        (self.folder / "run.yaml").write_text(yaml.safe_dump(document))
        return "swarm.peer", "--new-swarm", "--run", "run.yaml"

    def python(self, *arguments):
        done = subprocess.run(
            [sys.executable, *map(str, arguments)],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
        if done.returncode:
            raise RuntimeError(f"{arguments}\n{done.stdout[-1500:]}{done.stderr[-1500:]}")
        return done.stdout

    def swarm(self, *words, home="ada"):
        return self.python("-m", "swarm", *words, "--home", home)

    def start(self, name, *command, until_tokens=None, patch=""):
        """`command`: the words after `python -m`."""
        port = self.first_port + list({**self.peers, name: None}).index(name)
        command = [*command, "--home", name, "--name", name, "--listen", f"/ip4/127.0.0.1/tcp/{port}"]
        command += ["--device", "cpu", "--threads", "1", "--ui", "json", *["--no-compile"] * (self.number >= 7)]
        until = ["--until-tokens", str(until_tokens)] if until_tokens else []
        return self.launch(name, command, until, patch=patch)

    def launch(self, name, command, more=(), *, patch=""):
        """Only `command` is recorded, so a test repeats it without `more`."""
        output, log = self.scratch / f"{name}.out", self.scratch / f"{name}.log"
        program = f"{patch}\nimport runpy; runpy.run_path({watched.__file__!r}, run_name='__main__')"
        with output.open("w") as file, open(f"{output}.errors", "w") as errors:
            process = subprocess.Popen(
                [sys.executable, "-c", program, str(log), *command, *more],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=errors,
            )
        self.peers[name] = Program(process, command, output, log)
        return self.peers[name]

    def train(self, *command, until_tokens=None):
        self.start("ada", *command, until_tokens=until_tokens).wait()

    def invitation(self, *words):
        """The words of a join command for Ada's run."""
        return shlex.split(re.search("--initial-peers .*", self.swarm("invite", *words))[0])

    def train_together(self, ada, bo, *, contributors=2):
        def have_shared_rounds():
            rounds = [event for event in bo.events("round") if event["contributors"] == contributors]
            return len(rounds) >= 8

        bo.wait_for(have_shared_rounds)
        bo.stop()
        ada.stop()

    def describe(self, name):
        peer = self.peers[name]
        ready = peer.events("ready")[0]
        said = {"command": peer.command, "run_id": ready["run_id"], "peer_id": ready["peer_id"]}
        if not peer.events("round"):
            return said
        losses = [event["loss"] for event in peer.events("progress") if event["loss"]]
        said |= {
            "rounds": {event["fragment"]: [event["version"], event["digest"]] for event in peer.events("round")},
            "first_loss": losses[0] if losses else None,
            "last_loss": losses[-1] if losses else None,
            "curve": [[event["swarm_tokens"], event["loss"]] for event in peer.events("validation")],
            "trained": peer.documents("trained"),
            "validated": peer.documents("measured"),
            "warnings": [event["text"] for event in peer.events("warning")],
            "checkpoint": {},
        }
        newest = max((self.folder / name / "runs" / ready["run_id"]).glob("checkpoints/0*"), default=None)
        for entry in json.loads((newest / "manifest.json").read_bytes())["fragments"] if newest else ():
            file = newest / f"fragment-{entry['fragment']:03d}.safetensors"
            if self.number >= 10:
                file = newest.parents[1] / "objects" / f"fragment-{entry['digest']}.safetensors"
            with safe_open(file, "pt") as tensors:
                metadata = tensors.metadata()
            kept = {key: json.loads(metadata[key]) for key in ("version", "tokens", "credit") if key in metadata}
            said["checkpoint"][metadata["fragment"]] = kept
        return said

    def tool(self, name, log):
        """The arguments of `python` that run `export` or `evaluate`, which were modules before they were commands."""
        return [watched.__file__, log, *(["swarm", name] if self.number >= 10 else [f"swarm.{name}"])]

    def export(self, name, folder, *options):
        program = self.tool("export", os.devnull) if self.number > 1 else [self.program / "scripts" / "export.py"]
        return json.loads(self.python(*program, folder, "--home", name, "--json", *options))

    def measure(self, name):
        """Call it after the homes are packed, since these commands may write to them."""
        export, log = self.scratch / f"{name}-export", self.scratch / f"{name}-evaluation.log"
        facts = self.export(name, export)
        said = {"tokens": facts["tokens"], "is_best": facts.get("is_best", False), "export": weights_digest(export)}
        if json.loads((export / "run.json").read_text())["model"].get("lora"):
            self.export(name, f"{export}-adapter", "--adapter")
            said["adapter"] = weights_digest(Path(f"{export}-adapter"))
        scores = json.loads(self.python(*self.tool("evaluate", log), name, "--json"))
        if not scores.get("tokens"):  # it holds out only prompts, which have no loss
            answers = self.scratch / f"{name}-answers.jsonl"
            self.python(*self.tool("evaluate", log), name, "--tasks", "--answers", answers)
            return said | {"held_out": watched.asked_documents(answers), "held_out_loss": None}
        return said | {"held_out": watched.documents(log, "measured"), "held_out_loss": scores["nats_per_token"]}
