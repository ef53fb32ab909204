"""The command that started a run with shared text resumes it after the data file has been moved."""

from dataclasses import replace

from swarm.config import DataConfig, ModelConfig, PeerConfig, RunConfig, canonical_json
from swarm.home.home import Home
from swarm.home.saved_run import save_run
from swarm.launch.chosen_text import choose_text
from swarm.launch.moved_text import run_of_moved_text
from swarm.launch.run_files import add_run_file, options_of


def test_only_the_same_command_finds_the_run_and_only_if_its_file_is_gone(tmp_path):
    (data := tmp_path / "notes.txt").write_text("Dear Ada")
    config = PeerConfig(new_swarm=True, model="a/b", data=str(data), share_text=True, home=str(tmp_path / "home"))
    run = RunConfig(
        name="notes",
        model=ModelConfig(source="a/b"),
        data=DataConfig(files=[str(data)]),
        share_text=True,
    )
    text, started = choose_text(str(data)), replace(run, text_digest="a" * 64)
    with Home.open(config.home) as home:
        add_run_file(home.path, "notes", lambda path: canonical_json(run).decode(), options_of(config, text), text)
        save_run(started, home)
    assert run_of_moved_text(config) is None
    data.rename(tmp_path / "renamed.txt")
    assert run_of_moved_text(config) == run_of_moved_text(replace(config, share_text=False)) == started.run_id
    for other in ({"lora": True}, {"model": "a/c"}, {"new_data": True}, {"data": str(tmp_path / "notes.md")}):
        assert run_of_moved_text(replace(config, **other)) is None
