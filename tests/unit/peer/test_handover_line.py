"""The status says who has the newest model, and who trains next."""

import time

import pytest

from swarm.events import Bus
from swarm.network.wire.records import Rest, Status, Tip
from swarm.peer.hours.outlook import HandoverLine, describe_handover
from swarm.ui.dashboard import Dashboard

NOW = time.mktime((2030, 1, 10, 12, 0, 0, 0, 0, -1))


def status(name, *, starts_in=None, company=(), trains=False, hours=""):
    rest = None if starts_in is None else Rest(is_whole=True, starts_at=NOW + 3600 * starts_in)
    tips = [Tip(version=1, digest="0" * 64, tokens=1)] if trains else []
    found = Status(run_id="tiny-0123456789ab", name=name, role="trainer", rest=rest, tips=tips, hours=hours)
    return found.model_copy(update={"company": {one: one for one in company}, "is_returning": not trains})


@pytest.mark.parametrize(
    ("statuses", "text"),
    [
        ([status("me", starts_in=2)], "you have the newest model; you train next, at 14:00"),
        (
            [status("me", trains=True), status("ada", starts_in=1, company=["me"])],
            "you have the newest model; ada trains next, at 13:00",
        ),
        (
            [status("me", starts_in=2, company=["ada"]), status("ada", starts_in=9)],
            "ada has the newest model; you train next, at 14:00",
        ),
        ([status("me", company=["ada"]), status("ada", company=["bob"])], "the newest model may be with bob (offline)"),
    ],
)
def test_the_newest_model_and_the_next_trainer_are_named(statuses, text):
    assert describe_handover("me", {one.name: one for one in statuses}, NOW) == text


def test_nobody_trains_next_in_a_run_that_has_ended():
    done = status("ada").model_copy(update={"rest": Rest(is_whole=True, is_complete=True)})
    assert describe_handover("me", {"me": status("me", starts_in=1), "ada": done}, NOW).endswith(
        "its model is with ada"
    )


def test_the_status_and_the_page_have_the_line_once_somebody_has_hours():
    dashboard = Dashboard()
    line = HandoverLine(Bus(dashboard))
    line.update("me", {"me": status("me", trains=True)})
    assert not dashboard.document()["handover"]
    line.update("me", {"me": status("me", trains=True, hours="01:00-02:00")})
    assert dashboard.document()["handover"] == "you have the newest model"
    assert "handover: you have the newest model" in dashboard.lines()
