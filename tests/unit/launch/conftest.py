import pytest

from swarm.config import PeerConfig
from tests.unit.inference.support import TEXT, adapted


@pytest.fixture
def asked(tmp_path, monkeypatch):
    """--new-swarm --model model --data letters, in a user's folder that has both."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    adapted(tmp_path / "model")
    (tmp_path / "letters").mkdir()
    for number in range(10):
        (tmp_path / "letters" / f"{number}.txt").write_text(f"Dear {number}, {TEXT * 50}")
    return PeerConfig(new_swarm=True, model="model", data="letters", home=str(tmp_path / "home"))
