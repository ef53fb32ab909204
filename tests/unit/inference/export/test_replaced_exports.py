"""An export that is replaced stays recoverable."""

import os
import subprocess

from swarm.model.export.hf_folder import new_folder
from swarm.model.export.replaced_exports import keep_replaced


def test_the_named_command_brings_a_replaced_export_back(tmp_path):
    out, said = tmp_path / "my model", []
    with new_folder(out) as folder:
        (folder / "weights").write_text("first")
    with new_folder(out, lambda old: keep_replaced(old, "run", said.append)) as folder:
        (folder / "weights").write_text("second")
    subprocess.run(said[0].partition("To get it back: ")[2], shell=True, check=True)
    assert [(tmp_path / name / "weights").read_text() for name in ("run-my model", "my model")] == ["first", "second"]


def test_repeated_exports_of_one_run_displace_no_other_run(tmp_path):
    file, kept, said = tmp_path / "m.gguf", tmp_path / "m.gguf.replaced", []
    (kept / "notes").mkdir(parents=True)
    for number, label in enumerate("abcccccd"):
        file.write_text(str(number))
        keep_replaced(file, label, said.append)
        os.utime(kept / label, (number, number))
    assert {path.parent.name: path.read_text() for path in kept.glob("*/*")} == {"b": "1", "c": "6", "d": "7"}
    assert said[-1] == f"deleted the oldest of them, {kept / 'a'}" and (kept / "notes").is_dir()
