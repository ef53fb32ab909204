"""What is said before anything large is loaded: names, paths and run files with mistakes, and too little text."""

import subprocess
import sys
from pathlib import Path

import pytest

from swarm.config import PeerConfig
from swarm.errors import ConfigError
from swarm.launch.chosen_text import choose_text, run_name
from swarm.launch.early_checks import check_early

RUN = "name: mine\nmodel: {{config: {{model_type: gptj}}}}\ndata: {{files: [{files}]}}\n"


@pytest.fixture
def letters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "My letters"
    (folder / "old").mkdir(parents=True)
    (folder / "a.txt").write_text("Dear Ada, " * 3000)
    (folder / "old" / "b.jsonl").write_text('{"text": "Dear Grace"}\n')
    return folder


def test_a_folder_is_all_text_in_it_and_gives_the_run_its_name(letters: Path) -> None:
    text = choose_text("My letters")
    assert text.name == "my-letters" and text.summary.startswith("2 files in ")
    assert text.pattern == str(letters) and text.num_bytes > 30_000
    assert choose_text("My letters/a.txt").name == "a"
    assert choose_text("My letters/*.txt").pattern == f"{letters}/*.txt"
    assert run_name("...") == "my-text"


def test_others_do_not_see_whose_folder_it_is(letters: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(letters.parent))
    assert choose_text("My letters").pattern == "~/My letters"


def test_a_place_without_text_is_named(letters: Path) -> None:
    (letters / "old" / "b.jsonl").write_text("")
    for data, said in {
        "letters": "no file or folder letters",
        "*.pdf": r"no file or folder \*.pdf",
        "My letters/old": "no text in",
    }.items():
        with pytest.raises(ConfigError, match=said):
            choose_text(data)
    (letters / "old" / "b.jsonl").unlink()
    with pytest.raises(ConfigError, match="no file in My letters/old"):
        choose_text("My letters/old")


def test_a_run_file_is_read_before_anything_else(letters: Path) -> None:
    file = letters.parent / "run.yaml"
    start = PeerConfig(new_swarm=True, run=str(file))
    file.write_text(RUN.format(files="My letters/a.txt"))
    assert check_early(start) == ""
    file.write_text(RUN.format(files="letters/*.txt"))
    with pytest.raises(ConfigError, match=r"run.yaml: no file matches 'letters"):
        check_early(start)
    file.write_text(RUN.format(files="My letters/a.txt") + "trian: {}\n")
    with pytest.raises(ConfigError, match="unknown key 'trian'"):
        check_early(start)


def test_a_run_whose_text_must_be_made_first_says_how(letters: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        check_early(PeerConfig(new_swarm=True, run="peers/runs/gpt-jt-small.yaml"))
    assert "python scripts/make_small_data.py" in caught.value.do


def test_tiny_text_warns_of_memorization(letters: Path) -> None:
    (letters / "a.txt").write_text("Dear Ada, " * 150)
    (letters.parent / "run.yaml").write_text(RUN.format(files="My letters/a.txt"))
    assert "1.5 kB is very little text" in check_early(PeerConfig(new_swarm=True, run="run.yaml"))
    assert "memorise" in check_early(PeerConfig(new_swarm=True, model="ada/model", data="My letters"))


def test_a_model_folder_must_hold_one(letters: Path) -> None:
    for model, said in {"./My leters": "no folder ./My leters", "My letters": "no model in My letters"}.items():
        with pytest.raises(ConfigError, match=said) as caught:
            check_early(PeerConfig(new_swarm=True, model=model, data="My letters"))
    with pytest.raises(ConfigError) as caught:
        check_early(PeerConfig(new_swarm=True, model="./My leters", data="My letters"))
    assert "did you mean My letters?" in caught.value.do


def test_a_folder_for_a_run_that_is_joined_must_exist(letters: Path) -> None:
    assert check_early(PeerConfig(data="My letters")) == ""
    with pytest.raises(ConfigError, match="there is no folder letters"):
        check_early(PeerConfig(data="letters"))


@pytest.mark.slow
def test_early_checks_do_not_import_torch() -> None:
    code = "import sys, swarm.peer.process; print({'torch', 'transformers', 'datasets', 'numpy'} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout == "set()\n"
