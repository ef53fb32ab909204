import pytest

from swarm.averaging.commits.upload_meter import UploadMeter
from swarm.averaging.traffic import DailyTraffic
from swarm.errors import PeerGone


class Line:
    def __init__(self):
        self.meter = UploadMeter()
        self.now = 0.0
        self.is_linked = True

    def sending(self, num_bytes, receiver="a"):
        return self.meter.timing(receiver, num_bytes, is_linked=lambda _: self.is_linked, clock=lambda: self.now)

    def send(self, num_bytes, seconds):
        with self.sending(num_bytes):
            self.now += seconds
        return self.meter.bytes_per_s


def test_the_rate_ignores_idle_time_and_small_changes():
    line = Line()
    assert line.send(2000, 2.0) == 1000
    line.now += 100
    assert [line.send(4000, seconds) for seconds in (5.0, 40.0, 0.5)] == [1000, 100, 8000]


def test_bodies_that_needed_no_acknowledgment_do_not_raise_the_rate():
    line = Line()
    line.send(150_000, 1.0)
    assert [line.send(160_000, seconds) for seconds in (0.003, 1.5, 1.5)] == [150_000] * 3


def test_an_uplink_that_finishes_nothing_gets_a_rate():
    line = Line()
    with pytest.raises(PeerGone), line.sending(2000):
        line.now += 20
        raise PeerGone("too late")
    assert line.meter.bytes_per_s == 100


def test_an_uplink_that_is_never_idle_gets_a_rate():
    line = Line()
    with line.sending(1000, "b"):
        assert line.send(1000, 20.0) == 100


def test_a_receiver_that_falls_asleep_does_not_lower_the_rate():
    line = Line()
    line.send(2000, 2.0)
    with line.sending(2000):
        line.now += 60
        line.is_linked = False
    assert line.meter.bytes_per_s == 1000


def test_a_sleep_of_the_sender_does_not_lower_the_rate():
    line = Line()
    rate = line.send(2000, 2.0)
    with line.sending(2000, "b"):
        line.send(2000, 300.0)
        line.meter.on_wake(rate)
    assert line.meter.bytes_per_s == 1000
    assert line.send(2000, 4.0) == 500


def test_daily_traffic_leaves_out_the_time_alone():
    traffic = DailyTraffic()
    assert traffic.measured(0, is_alone=True, now=0) is None
    assert traffic.measured(50, is_alone=True, now=9000) is None
    assert traffic.measured(60, is_alone=False, now=9060) is None
    assert traffic.measured(150, is_alone=False, now=12_600) == 2400
