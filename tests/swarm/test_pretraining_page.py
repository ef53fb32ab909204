"""The pretraining of docs/other-jobs.md runs as written, with Python's reference manual for the novels."""

import json
import re
import shlex
from pydoc_data.topics import topics

import pytest
from transformers import AutoTokenizer

from swarm.cli import command_module
from swarm.cli.start import start_config
from swarm.launch.preview import preview_run
from tests.manual import shell_commands
from tests.swarm.test_getting_started import ROOT, WAIT_S, Shell

COMMANDS = shell_commands("other-jobs.md", "## Pretraining")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * WAIT_S)]


def test_a_folder_of_texts_becomes_a_chat_model(folder, monkeypatch, capsys, warm_executable):
    check, start, invite, status, stop, export_base, prompt, tune, export_chat, chat = COMMANDS
    (folder / "examples").symlink_to(ROOT / "examples")
    (folder / "novels").mkdir()
    for name, text in topics.items():
        (folder / "novels" / f"{name}.txt").write_text(text, encoding="utf-8")
    monkeypatch.chdir(folder)
    monkeypatch.setenv("HOME", str(folder))
    monkeypatch.setenv("SWARM_HOME", str(folder / "home"))
    shell = Shell(folder, warm_executable)

    def run_here(command):
        """Saves the seconds in which a new process imports torch."""
        _, name, *arguments = shlex.split(command)
        assert command_module(name).main(arguments) == 0
        return " ".join(capsys.readouterr().out.split())

    assert "the run ends early" in shell.run(check) and not (folder / "home").exists()
    with shell.peer(start, "starter") as starter_prints:
        starter_prints(r"loss \d")
        # In another user's folder, the path of the tokenizer leads nowhere.
        with shell.peer(f"env HOME={folder}/ada {shell.run(invite).strip()} --home ada", "friend") as friend_prints:
            friend_prints(r"\(mine [1-9].* peers 2")
            assert "peers 2" in shell.run(status)
        run_here(stop)
        starter_prints("is complete")

    run_here(export_base)
    assert re.search(r"^\| \W?ada\W? \| [1-9]", (folder / "novels-base" / "README.md").read_text(), re.MULTILINE)
    assert json.loads((folder / "novels-base" / "config.json").read_text())["max_position_embeddings"] == 256
    assert AutoTokenizer.from_pretrained("novels-base").chat_template is None
    assert run_here(prompt)

    with_adapters = start_config(["novels-base", "examples/chats.jsonl", "--check"])
    assert "never learnt <|im_start|>, <|im_end|>" in " ".join(preview_run(with_adapters))

    shell.run(tune)
    run_here(export_chat)
    assert "<|im_start|>" in AutoTokenizer.from_pretrained("novels-chat").chat_template
    assert (folder / "novels-chat.gguf").read_bytes().startswith(b"GGUF")
    assert "After" in run_here(chat)
