"""Events to status: pure, bounded, and the same line every time."""

import dataclasses
import functools

import pytest

from swarm.events import Complete, Event, Validation, Warning
from swarm.ui.status import (
    KEPT_ROUNDS,
    KEPT_WARNINGS,
    UiState,
    apply_event,
    detail_lines,
    headline,
    round_line,
    status_line,
)


def reduced(*events):
    return functools.reduce(apply_event, events, UiState())


def test_the_status_line_has_its_fixed_shape(run):
    assert status_line(reduced(run.progress())) == run.LINE


def test_status_line_is_empty_before_any_progress(run):
    assert status_line(reduced(run.check(), run.ready())) == ""


def test_the_checklist_keeps_its_order_and_each_name_once(run):
    status = reduced(run.check("device"), run.check("state", "10 of 20 MB"), run.check("state", "20 of 20 MB"))
    assert [(c.name, c.text) for c in status.checks] == [
        ("device", "CPU, 2 threads (no CUDA device)"),
        ("state", "20 of 20 MB"),
    ]


def test_the_round_number_is_the_highest_version_and_never_falls(run):
    assert reduced(run.committed(version=5)).version == 5
    assert reduced(run.committed(version=5), run.progress(versions=(4, 6, 4))).version == 6
    assert reduced(run.progress(versions=(7,)), run.committed(version=5)).version == 7
    assert reduced(run.progress(versions=())).version == 0


def test_only_the_last_rounds_and_warnings_are_kept(run):
    events = [run.committed(version=v) for v in range(100)] + [run.warning(f"w{n}") for n in range(100)]
    status = reduced(*events)
    assert [r.version for r in status.rounds] == list(range(100 - KEPT_ROUNDS, 100))
    assert status.warnings == tuple(f"w{n}" for n in range(100 - KEPT_WARNINGS, 100))


def test_a_repeated_warning_is_kept_once_and_counts_as_new(run):
    assert reduced(run.warning("a"), run.warning("b"), run.warning("a")).warnings == ("b", "a")


def test_leaving_and_readiness_are_kept(run):
    status = reduced(run.ready(), run.left("finished"))
    assert (status.ready, status.left) == (run.ready(), "finished")


def test_unknown_events_change_nothing(run):
    before = reduced(run.progress())
    assert apply_event(before, Event()) is before


def test_a_status_cannot_be_changed_in_place(run):
    with pytest.raises(dataclasses.FrozenInstanceError):
        UiState().version = 3
    first = UiState()
    apply_event(first, run.progress())
    assert first == UiState()


def test_a_round_is_told_in_one_line(run):
    assert round_line(run.committed(version=3, fragment=1)) == (
        "round 3 of fragment 1  3 contributed 20k tokens  1.2 s  up 250 kB  down 260 kB  abcdef012345"
    )


def test_nan_loss_is_shown_as_nan(run):
    assert "loss nan" in status_line(reduced(run.progress(loss=float("nan"))))


def test_a_warning_goes_when_it_is_over_or_old(run):
    status = reduced(Warning("once"), Warning("nobody has it", "layers"))
    assert apply_event(status, run.progress(), 60).warnings == ("once", "nobody has it")
    assert apply_event(status, run.progress(), 3600).warnings == ("nobody has it",)
    assert apply_event(status, Warning("somebody has it", "layers", is_over=True)).warnings == ("once",)


def test_the_held_out_loss_is_shown_with_its_age(run):
    status = reduced(run.progress(), Validation(0, 5.0, 0, 15), Validation(40_000, 1.95, 3, 15, weights_time=1000.0))
    assert status_line(status, 1180.0) == f"{run.LINE}  held out 1.950 3 min ago"
    assert detail_lines(status, 1002.0)[-2:] == [
        "held out at 40k tokens, just now: loss 1.950, 3 of 15 answers right",
        "held out at the start: loss 5.000, 0 of 15 answers right",
    ]


def test_results_on_another_text_are_not_shown_together():
    results = [Validation(0, 5.0, held_out="a"), Validation(9, 1.0, held_out="b")]
    assert reduced(*results).validations == (results[1],)


def test_the_share_that_counted_is_a_mean_over_recent_own_contributions(run):
    def after(*shares):
        return reduced(run.progress(), *(dataclasses.replace(run.committed(), counted=share) for share in shares))

    assert status_line(after(None)) == run.LINE
    assert status_line(after(1.0, None, 0.5)) == f"{run.LINE}  counted 75 %"
    assert detail_lines(after(*[0.0] * 50, *[1.0] * 20))[1].endswith("mine 300k  counted 100 %")
    assert after(1.5, float("nan")).counted_share == 1.0


def test_a_complete_run_has_no_time_left(run):
    early = dataclasses.replace(run.progress(), trained_tokens=25, total_tokens=100, seconds_left=720.0)
    assert headline(reduced(early, Complete([], {}))) == "complete"


def test_progress_never_passes_100_percent(run):
    assert "100 % done" in headline(reduced(dataclasses.replace(run.progress(), swarm_tokens=150, total_tokens=100)))


def test_uncommitted_tokens_are_no_progress(run):
    stalled = dataclasses.replace(run.progress(), swarm_tokens=10_644, trained_tokens=70_804, total_tokens=40_108)
    assert "26 % done" in headline(reduced(stalled))
