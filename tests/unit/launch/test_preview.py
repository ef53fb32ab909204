"""What `--check` says about a run."""

import re
from dataclasses import replace
from pathlib import Path

from swarm.data.stream.readable_samples import parts_of_first
from swarm.home.home import Home
from swarm.launch.from_model import write_run_file
from swarm.launch.preview import preview_run
from swarm.units import parse_bytes


def test_the_preview_shows_text_samples_memory_and_time_and_writes_nothing(asked, tmp_path):
    before = sorted(tmp_path.rglob("*"))
    lines = list(preview_run(asked))
    assert sorted(tmp_path.rglob("*")) == before and all(len(line) <= 80 for line in lines)
    text = "\n".join(lines)
    assert "10 texts, about 39.6k tokens" in text and text.count("\n  learnt | ") > 3
    assert re.search(r"sample 3, \d+ tokens", text) and re.search(r"time +about [\d.]+ (s|min|h) alone", text)
    assert [line.split()[0] for line in lines if line[:1].isalpha() and "sample" not in line] == [
        "run",
        "access",
        "files",
        "text",
        "model",
        "export",
        "method",
        "device",
        "memory",
        "time",
        "friends",
        "disk",
        "traffic",
    ]
    needed, most = re.search(r"needs ([\d.]+ \w+).*optional: up to ([\d.]+ \w+)", text, re.DOTALL).groups()
    assert parse_bytes(needed) < parse_bytes(most) and "open: anyone" in text


def test_the_preview_is_of_the_edited_file_and_names_the_files_that_are_left_out(asked):
    pictures = [f"picture-{number}.png" for number in range(4)]
    for name in pictures:
        Path("letters", name).write_bytes(b"\x89PNG\0\0" * 100)
    asked = replace(asked, share_text=True)
    with Home.open(asked.home) as home:
        file = Path(write_run_file(asked, home, lambda event: None).run)
    file.write_text(file.read_text().replace("join: open", "join: invite"))
    text = " ".join(" ".join(preview_run(asked)).split())
    assert "letters.yaml, with your edits" in text and "access private" in text and "sent to everyone" in text
    assert text.count("left out 4 of 14 files") == 1 and "4 kB 9.txt" in text and ", ".join(pictures) in text


def test_with_hours_the_preview_states_the_daily_handover_and_warns_if_it_takes_too_long(asked):
    text = " ".join(" ".join(preview_run(replace(asked, hours="22:00-22:01", max_upload=1000))).split())
    assert re.search(
        r"hours sends [\d.]+ [kM]B a day to the friend who trains next.* at 1 kB/s warning the model", text
    )


def test_a_warning_about_chats_is_shown_once(asked):
    Path("a.csv").write_text("question,answer,topic\n" + "Who?,Me.,people\n" * 50)
    assert " ".join(preview_run(replace(asked, data="a.csv"))).count("'topic' is ignored") == 1


def test_a_question_is_given_and_its_answer_is_learned() -> None:
    assert parts_of_first([(0, 9)]) == [(True, 9)]
    assert parts_of_first([(4, 9), (2, 5)]) == [(False, 4), (True, 5)]
    assert parts_of_first([(0, 1), (-3, 7), (-2, 5), (8, 8)]) == [(False, 4), (True, 4), (False, 2), (True, 3)]


def test_the_preview_of_a_stage_counts_the_friends_that_are_needed(asked):
    text = " ".join(" ".join(preview_run(replace(asked, fragments="0:1"))).split())
    assert re.search(r"time about [\d.]+ \w+ with 1 friend, at", text) and "friends 1 needed with a machine" in text


def test_the_preview_of_an_owner_who_cannot_train_says_what_friends_need(asked):
    text = " ".join(" ".join(preview_run(replace(asked, max_memory=10**8, share_text=True))).split())
    assert "collect the result" in text and "friends 1 needed with 8 GB" in text
