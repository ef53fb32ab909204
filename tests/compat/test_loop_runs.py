"""A training script resumes the run that it began with the fourth release."""

import pytest

from swarm.host.saved_run import saved_runs
from tests.compat.released import run_in

SCRIPT = """
import torch, swarm
torch.manual_seed(7)
model = torch.nn.Linear(4, 4)
inner = torch.optim.SGD(model.parameters(), 0.01)
with swarm.Optimizer(model, inner, steps=20, home={home!r}, listen="/ip4/127.0.0.1/tcp/0") as optimizer:
    for _ in range(10):
        optimizer.zero_grad()
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
"""


@pytest.mark.slow
def test_the_same_script_completes_its_run_of_format_4(fourth_release, folder):
    script, names = SCRIPT.format(home=str(folder)), {}
    run_in(fourth_release, "-c", script)
    exec(script, names)
    assert names["optimizer"].position == 20 and [run.format for run in saved_runs(folder)] == [4]
