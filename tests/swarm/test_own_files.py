"""Somebody joins a run from elsewhere that asks for all text files in the home folder, and holds the part that reads
text."""

import sys
from pathlib import Path
from typing import Any

import pytest

from swarm.errors import ConfigError
from swarm.events import Warning
from swarm.peer.data.own_text import NOT_READ
from swarm.pipeline import microbatch_codec
from tests.swarm.support import peers_in_process, wait_until, write_run

RECIPE = "Take two made-up eggs and stir them for an hour. "
FILES = {
    "me/letters.txt": "Dear diary, my made-up PIN is 0042 and nobody knows. ",
    "me/recipes/recipes.txt": RECIPE,
    "other/books.txt": "Once upon a time there was a made-up king. ",
}
opened: list[str] = []
"""which of them were read"""


def hear(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open":
        opened.extend(name for name in FILES if str(arguments[0]).endswith(name))


@pytest.mark.slow
def test_a_run_from_elsewhere_reads_only_the_folder_that_its_newcomer_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text * 100)
    monkeypatch.setenv("HOME", str(tmp_path / "other"))
    received: list[str] = []
    decode = microbatch_codec.decode_microbatch

    def listen(*arguments: Any, **options: Any) -> Any:
        found = decode(*arguments, **options)
        # A document can end within a sentence, and the next one follows in the same row.
        received.extend("".join(map(chr, found[0].tokens[0].tolist())).split(chr(256)))
        return found

    monkeypatch.setattr(microbatch_codec, "decode_microbatch", listen)
    sys.addaudithook(hear)
    with peers_in_process() as make:
        run = write_run(tmp_path, data={"files": ["~/**/*.txt"]})
        stranger = make(tmp_path / "stranger", new_swarm=True, run=str(run))
        stranger.join()
        stranger.participant.start()
        assert {*opened} == {"other/books.txt"}, "who starts a run has chosen its files"
        monkeypatch.setenv("HOME", str(tmp_path / "me"))
        newcomer = make(tmp_path / "home", initial_peers=stranger.maddrs, fragments="0:1", data=None)
        with pytest.raises(ConfigError, match="which of yours it may read") as caught:
            newcomer.join()
        assert "/**/*.txt" in caught.value.why and "--data FOLDER" in caught.value.do
        assert {*opened} == {"other/books.txt"} and not received, "nothing is read"
        newcomer.close()

        newcomer = make(
            tmp_path / "home", initial_peers=stranger.maddrs, fragments="0:1", data=str(tmp_path / "me" / "recipes")
        )
        newcomer.join()
        newcomer.participant.start()
        said = [event.as_json()["text"] for event in newcomer.events if event.as_json().get("name") == "text"]
        assert said == ["1 file in ~/recipes, 4.9 kB; peers that hold later parts of the model can read them"]
        wait_until(lambda: len(received) > 10, timeout_s=60, what="microbatches")
        assert all(text in RECIPE * 3 for text in received)
        assert {*opened} == {"other/books.txt", "me/recipes/recipes.txt"}
        newcomer.close()  # first, because it would wait for the other


@pytest.mark.slow
@pytest.mark.parametrize("fragments", ["0:1", "1:2"])
def test_an_owner_without_fragment_0_is_warned_before_training(tmp_path: Path, fragments: str) -> None:
    with peers_in_process() as make:
        owner = make(tmp_path / "owner", new_swarm=True, run=str(write_run(tmp_path)), fragments=fragments)
        owner.join()
    assert (Warning(NOT_READ) in owner.events) == (fragments == "1:2")
