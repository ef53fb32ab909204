"""A run from one line, from the line to a trained round, and a friend without the text for it."""

from pathlib import Path

import pytest

from swarm.config import AccessConfig, PeerConfig, load_run
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.launch.from_model import write_run_file
from tests.swarm.support import RunPeer, peers_in_process, write_run
from tests.unit.inference.support import TEXT, adapted


@pytest.mark.nightly
def test_a_model_and_a_folder_are_enough(run_peer: RunPeer, tmp_path: Path) -> None:
    adapted(tmp_path / "model")
    (tmp_path / "letters").mkdir()
    for number in range(10):
        (tmp_path / "letters" / f"{number}.txt").write_text(f"Dear {number}, {TEXT * 50}")
    home = tmp_path / "home"
    code, _ = run_peer(
        "--new-swarm",
        "--model",
        tmp_path / "model",
        "--data",
        tmp_path / "letters",
        "--until-tokens",
        100,
        "--home",
        home,
        "--page",
        "off",
    )
    assert code == 0
    run = load_run(home / "run-files" / "letters.yaml")
    [folder] = (home / "runs").iterdir()
    assert folder.name.startswith("my-text-") and run.train.sequence_length == 128
    assert (folder / "data.txt").read_text() == "started here", "the next start reads the same text"


@pytest.mark.nightly
def test_a_friend_without_the_text_hears_it_before_the_state_is_downloaded(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    with peers_in_process() as make:
        starter = make(tmp_path / "starter", new_swarm=True, run=str(write_run(tmp_path)))
        starter.join()
        starter.participant.start()
        friend = make(tmp_path / "friend", initial_peers=starter.maddrs, data=str(tmp_path / "empty"))
        with pytest.raises(ConfigError, match="no file matches") as caught:
            friend.join()
        assert "--data FOLDER" in caught.value.do
        assert "state" not in [event.as_json().get("name") for event in friend.events]
        friend.close()


@pytest.mark.nightly
def test_run_from_options_has_an_owner_and_needs_no_ticket(tmp_path: Path) -> None:
    adapted(tmp_path / "model")
    (tmp_path / "letters.txt").write_text("".join(f"Dear {number}, {TEXT * 5}\n\n" for number in range(100)))
    asked = PeerConfig(new_swarm=True, model=f"{tmp_path}/model", data=f"{tmp_path}/letters.txt", share_text=True)
    with Home.open(tmp_path / "starter") as home:
        file = write_run_file(asked, home, lambda event: None).run
    with peers_in_process() as make:
        starter = make(tmp_path / "starter", new_swarm=True, run=file)
        starter.join()
        starter.participant.start()
        friend = make(tmp_path / "friend", initial_peers=starter.maddrs)
        friend.join()
        assert friend.participant.run.access == AccessConfig(owner=starter.participant.network.peer_id, join="open")
        friend.close()
