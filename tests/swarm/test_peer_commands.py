"""A peer as its user lives with it: pauses, limits, a closed terminal, the end of the run, and mistakes on the way."""

import contextlib
import json
import shlex
import signal
import socket
import stat
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from simulators.forked import Forked
from swarm.cli import doctor, export, finish, limits, pause, resume, status
from swarm.config.hours import format_minute, minute_of_day
from swarm.errors import SwarmError
from swarm.home.control_socket import ask_peer
from swarm.peer.options.peer_options import EXAMPLE_PEER, parse_peer_config, peer_arguments
from swarm.peer.supervision import every_gpu
from tests.swarm.support import QUICK, Swarm, wait_until, write_run

pytestmark = pytest.mark.slow

STEP_S = 90.0


def wait_for(swarm, condition):
    swarm.wait_for(condition, timeout_s=STEP_S, what=f"line {condition.__code__.co_firstlineno}")


def other_hours():
    return f"{format_minute(minute_of_day() + 120)}-{format_minute(minute_of_day() + 180)}"


@pytest.mark.nightly
def test_pause_resume_limits_and_finish(tmp_path, capsys):
    """With a supervisor. tests/gpu/test_peers.py pauses and resumes a peer without one."""
    with Swarm(tmp_path, forked=False) as swarm:
        run, hours = write_run(tmp_path, averaging=QUICK), other_hours()
        peer = swarm.start_peer("--new-swarm", "--run", str(run), "--hours", hours, "--restart")

        def say(command, *words, code=0):
            assert command.main([*words, "--home", str(peer.home)]) == code
            return "".join(capsys.readouterr())

        wait_for(swarm, lambda: peer.last("activity", "state") == "paused")
        assert say(status).startswith(f"paused until {hours[:5]}") and "ready" not in peer.newest
        assert "still paused" in say(resume) and "hours of the day" in say(limits, "--hours", "late", code=2)
        assert stat.S_IMODE((peer.home / "control.sock").stat().st_mode) == 0o600
        assert "1 MB/s" in say(limits, "--hours", "off", "--max-upload", "8Mbps")
        wait_for(swarm, lambda: len(peer.tips) == 2 and peer.last("activity", "state") == "training")
        wait_for(swarm, lambda: "progress" in peer.newest)
        assert "% done" in say(status) and "peer       training" in say(doctor)

        first = peer.newest.pop("ready")
        say(pause)
        wait_for(swarm, lambda: peer.last("activity", "state") == "paused")
        paused, tips = json.loads(say(status, "--json")), dict(peer.tips)
        assert paused["progress"]["swarm_tokens"] == peer.last("progress", "tokens"), "all of its work is in rounds"
        assert paused["progress"]["tokens_per_s"] == 0 and paused["limits"]["max_upload"] == 1_000_000
        assert psutil.Process(paused["pid"]).memory_info().rss < 100_000_000

        say(resume)
        wait_for(swarm, lambda: "ready" in peer.newest and peer.tips[0] != tips[0])
        assert peer.tips[0] > tips[0] and peer.last("ready", "run_id") == first["run_id"]
        assert "has finished" in say(finish) and peer.process.wait(STEP_S) == 0
        assert "no peer is running" in say(status, code=1)
        assert "paused until swarm resume" in (peer.home / "peer.log").read_text()


def test_paused_peer_ends_on_ctrl_c(tmp_path):
    with Swarm(tmp_path) as swarm:
        peer = swarm.start_peer("--new-swarm", "--hours", other_hours())
        wait_for(swarm, lambda: peer.last("activity", "state") == "paused")
        peer.process.send_signal(signal.SIGINT)
        assert peer.process.wait(STEP_S) == 0


@pytest.mark.nightly
def test_a_closed_terminal_is_a_clean_end_and_the_name_stays(tmp_path):
    with Swarm(tmp_path) as swarm:
        peer = swarm.start_peer("--new-swarm", "--run", str(write_run(tmp_path)), "--name", "alice")
        wait_for(swarm, lambda: "progress" in peer.newest)
        peer.process.send_signal(signal.SIGHUP)
        wait_for(swarm, lambda: "left" in peer.newest)
        assert peer.process.wait(STEP_S) == 0
        assert peer.last("progress", "swarm_tokens") == peer.last("progress", "tokens")
        again = swarm.start_peer(number=0)
        wait_for(swarm, lambda: "contributors" in again.newest)
        assert again.last("contributors", "names") == ["alice"]


@pytest.mark.nightly
def test_complete_run_suggests_next_steps_and_trains_no_more(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    start = ["--new-swarm", "--run", str(write_run(tmp_path, train={"total_tokens": 4_000}))]
    with Swarm(tmp_path) as swarm:
        first, elsewhere = swarm.start_peer(*start), swarm.start_peer(*start)
        wait_for(swarm, lambda: "left" in first.newest and "ready" in elsewhere.newest and not swarm.running())
        assert first.last("ready", "run_id") != elsewhere.last("ready", "run_id"), "each start is a run of its own"
        again = swarm.start_peer(*start, number=0)
        wait_for(swarm, lambda: "left" in again.newest)
    ending = first.newest["complete"]
    assert again.newest["complete"] == ending and not again.tips and "held-out" in ending["summary"][1]
    words = shlex.split(ending["next_steps"]["export it"])
    assert export.main(words[words.index("export") + 1 :]) == 0 and Path("tiny-model/config.json").is_file()


@pytest.mark.nightly
def test_a_peer_with_a_part_says_for_whom_it_waits_and_can_stay_for_an_export(tmp_path):
    run = write_run(tmp_path, train={"total_tokens": 2_000}, averaging=QUICK)
    with Swarm(tmp_path) as swarm:
        first = swarm.start_peer("--new-swarm", "--run", str(run), "--fragments", "0:1", "--stay")
        wait_for(swarm, lambda: first.last("activity", "text") == "for a peer with layer 2")
        join = ["--initial-peers", *first.last("ready", "maddrs")]
        other = swarm.start_peer(*join, "--fragments", "1:2", "--stay")
        wait_for(swarm, lambda: "complete" in first.newest and "complete" in other.newest)
        assert export.main([str(tmp_path / "out"), *join]) == 0


def test_an_address_that_refuses_is_told_while_the_peer_goes_on_trying(tmp_path):
    with socket.socket() as closed, Swarm(tmp_path) as swarm:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        peer = swarm.start_peer("\u2014initial-peers", f"/ip4/127.0.0.1/tcp/{port}{EXAMPLE_PEER}")
        wait_for(swarm, lambda: peer.warnings and peer.stderr)
        assert f"refuses connections to port {port}" in peer.warnings[0] and "long dashes" in peer.stderr[0]
        assert swarm.running()


def test_a_light_installation_trains_on_text_and_says_what_else_needs(tmp_path):
    (tmp_path / "text.parquet").write_text("PAR1")
    run = write_run(tmp_path, data={"files": [str(tmp_path / "text.*")]}, train={"total_tokens": 500})
    program = """if True:
        import sys
        sys.modules.update(dict.fromkeys(["datasets", "pyarrow", "pandas", "bitsandbytes", "miniupnpc"]))
        from swarm.peer import main
        assert main(sys.argv[1:3]) == 2 and "torch" not in sys.modules, "there is nothing to resume"
        sys.exit(main())
    """
    options = ["--home", tmp_path / "home", "--new-swarm", "--run", run, "--listen", "/ip4/127.0.0.1/tcp/0"]
    done = subprocess.run([sys.executable, "-c", program, *options], capture_output=True, text=True, timeout=STEP_S)
    assert done.returncode == 0 and "is complete" in done.stdout, done.stderr
    assert "needs the package pyarrow" in done.stdout


def test_peers_on_several_gpus_share_main_memory_but_not_gpu_memory(monkeypatch, tmp_path):
    def start(config, environ, output):
        raise StopIteration(parse_peer_config(peer_arguments(config), {}))

    monkeypatch.setattr(every_gpu, "_start", start)
    for arguments, gpu_bytes in (["--max-memory", "28GB"], 28 * 10**9), ([], every_gpu.UNLIMITED_BYTES):
        with pytest.raises(StopIteration) as started:
            on_two_devices([*arguments, "--home", str(tmp_path)])
        assert started.value.value.max_memory < started.value.value.max_gpu_memory == gpu_bytes


def on_two_devices(arguments):
    return every_gpu.run_on_each(parse_peer_config(arguments, {}), ["cpu", "cpu"])


@pytest.mark.nightly
def test_one_command_starts_pauses_and_ends_a_peer_on_each_device(tmp_path):
    def second_says(text):
        with contextlib.suppress(SwarmError):
            return text in " ".join(ask_peer(tmp_path / "home" / "gpu-1", "status")["lines"])

    options = ["--home", str(tmp_path / "home"), "--listen", "/ip4/127.0.0.1/tcp/0", "--threads", "1"]
    both = Forked(on_two_devices, ["--new-swarm", "--run", str(write_run(tmp_path)), *options])
    try:
        wait_until(lambda: second_says("peers 2"), timeout_s=STEP_S, what="the second peer")
        ask_peer(tmp_path / "home", "pause")
        wait_until(lambda: second_says("paused until swarm resume"), timeout_s=STEP_S, what="its pause")
        both.terminate()
        assert both.wait(STEP_S) == 0 and not second_says("")
    finally:
        both.kill()


@pytest.mark.parametrize("moment", ["process.Peer.__exit__", "process.peer_options.peer_process"])
def test_a_stop_is_not_lost_while_a_peer_goes_into_a_pause(tmp_path, moment):
    program = f"""if True:
        import os, signal, sys, threading, time
        from swarm.peer import main, process
        threading.Thread(target=time.sleep, args=[60], daemon=True).start()  # it takes a signal that is blocked
        original = {moment}
        def after_signal(*arguments):
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.5)
            return original(*arguments)
        {moment} = after_signal
        process.Peer.take_part = lambda peer, on_ready: process.PAUSED
        os.execve = lambda *arguments: sys.exit("the peer has begun its pause")
        sys.exit(main())
    """
    options = ["--home", tmp_path / "home", "--new-swarm", "--page", "off"]
    done = subprocess.run([sys.executable, "-c", program, *options], capture_output=True, text=True, timeout=STEP_S)
    assert done.returncode == 0, done.stderr
