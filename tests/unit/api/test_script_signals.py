"""What signals do to a training script while its peer is open."""

import signal
import time

import pytest

from swarm.api.loop.script_signals import ScriptSignals

RAISED = [(signal.SIGTERM, SystemExit), (signal.SIGINT, KeyboardInterrupt)]


@pytest.fixture
def clock(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    return now


@pytest.fixture
def signals():
    defaults = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}
    before = {number: signal.signal(number, default) for number, default in defaults.items()}
    before[signal.SIGCHLD] = signal.getsignal(signal.SIGCHLD)
    made = ScriptSignals()
    made.install()
    yield made
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(("number", "raised"), RAISED)
def test_a_signal_waits_for_the_end_of_a_step_and_its_echo_is_ignored(signals, clock, number, raised):
    steps = []
    with pytest.raises(raised) as caught, signals.deferred():
        signal.raise_signal(number)
        steps.append(signals.is_pending)
    signal.raise_signal(number)
    assert steps == [True] and not getattr(caught.value, "code", 0)


def test_only_a_second_ctrl_c_interrupts_the_saving(signals, clock):
    with pytest.raises(SystemExit):
        signal.raise_signal(signal.SIGTERM)
    clock[0] += 60
    with signals.deferred():
        signal.raise_signal(signal.SIGTERM)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


def test_a_script_that_has_caught_ctrl_c_can_still_be_terminated(signals, clock):
    for number, raised in reversed(RAISED):
        clock[0] += 60
        with pytest.raises(raised):
            signal.raise_signal(number)


def test_workers_that_the_signal_has_ended_raise_no_error(signals):
    signal.signal(signal.SIGCHLD, lambda *_: pytest.fail("a worker is killed"))
    with pytest.raises(SystemExit):
        signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGCHLD)


def test_the_scripts_own_handlers_stay_and_the_defaults_return(signals):
    signals.remove()
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    signal.signal(signal.SIGTERM, print)
    signals.install()
    assert signal.getsignal(signal.SIGTERM) is print
    signals.remove()
    assert (signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)) == (signal.default_int_handler, print)


@pytest.mark.parametrize(("number", "raised"), RAISED)
def test_a_held_signal_waits_until_it_is_taken_and_a_late_copy_is_its_echo(signals, clock, number, raised):
    signals.hold()
    with signals.deferred():
        signal.raise_signal(number)
    assert signals.pending == number
    clock[0] += 60
    assert type(signals.take(number)) is raised
    signal.raise_signal(number)
    assert not signals.pending


@pytest.mark.parametrize(("number", "raised"), RAISED)
def test_a_held_signal_that_nobody_takes_is_raised_but_not_within_a_step(signals, number, raised):
    signals.hold(patience_s=0.0)
    with pytest.raises(raised):
        signal.raise_signal(number)
        for _ in range(1000):
            time.sleep(0.01)
    signals.pending = number
    with signals.deferred():
        signals._insist()
        time.sleep(0.01)
    assert signals.pending == number
