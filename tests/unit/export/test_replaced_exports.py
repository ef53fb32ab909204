"""An export that is replaced stays recoverable."""

import os
import subprocess

from swarm.export.hf_folder import new_folder
from swarm.export.replaced_exports import keep_replaced


def test_the_named_command_brings_a_replaced_export_back(tmp_path):
    out, said = tmp_path / "my model", []
    with new_folder(out) as folder:
        (folder / "weights").write_text("first")
    with new_folder(out, lambda old: keep_replaced(old, "run", said.append)) as folder:
        (folder / "weights").write_text("second")
    subprocess.run(said[0].partition("To get it back: ")[2], shell=True, check=True)
    assert [(tmp_path / name / "weights").read_text() for name in ("run-my model", "my model")] == ["first", "second"]


def test_the_last_three_exports_and_the_last_of_three_runs_are_kept(tmp_path):
    file, kept, said = tmp_path / "m.gguf", tmp_path / "m.gguf.replaced", []
    (kept / "notes").mkdir(parents=True)
    for number, label in enumerate("abcccccd"):
        file.write_text(str(number))
        keep_replaced(file, label, said.append)
        for path in kept.glob("*/*"):
            os.utime(path.parent, (0, int(path.read_text())))
    found = {path.parent.name: path.read_text() for path in kept.glob("*/*")}
    assert found == {"b": "1", "c.4": "5", "c.5": "6", "d": "7"} and (kept / "notes").is_dir()
    deleted = [line.rpartition("/")[2] for line in said if line.startswith("deleted")]
    assert deleted == ["c", "c.2", "a", "c.3"]
