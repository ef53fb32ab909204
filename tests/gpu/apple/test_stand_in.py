"""The stand-in as Apple's GPU."""

import threading

import pytest
import torch


def test_backward_pass_runs_on_the_device():
    layer = torch.nn.Linear(4, 4).to("mps")
    layer(torch.ones(2, 3, 4, device="mps")).sum().backward()
    assert layer.bias.grad.is_mps and layer.bias.grad.tolist() == [6.0] * 4


def test_running_out_of_memory_is_a_plain_runtime_error(meter):
    with meter.limited(1000), pytest.raises(RuntimeError, match="MPS backend out of memory") as caught:
        torch.ones(1024, device="mps")
    assert not isinstance(caught.value, torch.OutOfMemoryError)


def test_no_other_thread_launches_while_one_trains(meter):
    values, done = torch.ones(2, device="mps"), threading.Event()
    training = threading.Thread(target=done.wait, name="training")
    training.start()
    try:
        with meter.measure() as used, pytest.raises(RuntimeError, match="second thread"):
            values.cpu()
    finally:
        done.set()
        training.join()
    assert used.wrong_threads.total() == 1 and values.tolist() == [1, 1]
