"""The pacing and the table of `speed-up --real`. tests/lab/test_benches.py runs its peers."""

from types import SimpleNamespace

import bench
import pytest
from benches import kept
from benches.tuning import real_swarm
from benches.tuning.paced_peer import Pace

from swarm.errors import ConfigError


def test_a_paced_call_takes_its_own_time_and_that_of_the_paced_calls_within_it(caplog, tmp_path):
    caplog.set_level("DEBUG", logger="benches.pace")
    now = [0.0]

    def spend(seconds):
        now[0] += seconds

    pace = Pace(100, clock=lambda: now[0], sleep=spend)
    serve = pace.slowed(spend, lambda seconds: 50)
    step = pace.slowed(lambda: (spend(0.2), serve(0.1), serve(0.7)), lambda: 100)
    step()
    assert now[0] == pytest.approx(1.0 + 0.5 + 0.7)
    (tmp_path / "errors").write_text("\n".join(caplog.messages))
    assert real_swarm.over_pace(SimpleNamespace(errors=tmp_path / "errors")) == pytest.approx(0.2 / 2.0)


def test_the_speed_up_counts_all_time_until_the_export():
    def figures(last_round, exported):
        seconds = {"all_ready": 9, "last_round": last_round, "exported": exported}
        return {"right": 75.0, "loss": 0.3, "seconds": seconds, "over_pace": 0.0, "busy": 0.5}

    assert "| 2.50 |" in real_swarm.table({"real": {"1": figures(900, 1000), "4": figures(300, 400)}})


def test_a_baseline_is_reused_after_the_code_has_changed_but_only_for_the_same_options(tmp_path, monkeypatch):
    kept.Kept(tmp_path / "earlier").keep("real 53", {"right": 60.0})
    monkeypatch.setattr(kept, "source_digest", lambda: b"other code")
    assert real_swarm.recorded_baseline(tmp_path / "earlier.json", "real 53") == {"right": 60.0}
    with pytest.raises(ConfigError, match="no run of one peer"):
        real_swarm.recorded_baseline(tmp_path / "earlier.json", "real 10")


@pytest.mark.parametrize(("words", "said"), [(["9", "--swarms", "9"], "no swarm '9'"), (["0"], "positive speed")])
def test_wrong_options_are_refused(tmp_path, capsys, words, said):
    assert bench.main(["speed-up", str(tmp_path), "--real", *words]) == 2 and said in capsys.readouterr().err
