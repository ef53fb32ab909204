"""What `swarm serve` adds to a peer's page: the result of the served model's run, and its original for comparison."""

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from swarm.config.describe import model_name
from swarm.errors import ConfigError, SwarmError
from swarm.events import Complete
from swarm.home.home import Home
from swarm.host.program import print_stderr
from swarm.inference.global_weights import from_home
from swarm.inference.opened_model import OpenedModel, open_model, open_weights
from swarm.ui.dashboard import Dashboard
from swarm.ui.stored_run import stored_status


class ResultPage:
    """The page that compares the original and the trained model.

    `home`: the home folder that may have the model's run. `device` and `base` are as in `open_model`."""

    def __init__(self, target: OpenedModel, home: Path, *, device: str = "auto", base: str | None = None) -> None:
        self._target = target
        self._home = home
        self._device = device
        self._base = base

    def document(self) -> dict[str, Any]:
        """The data that the page shows. An export has its scores, and only the home folder has the rest."""
        target = self._target
        run = self._target.run
        card = self._target.scorecard
        dashboard = Dashboard()
        if card is not None:
            dashboard(Complete([], {}, card.model_dump()))
        found = dashboard.document() | (
            {"model": model_name(run), "run_id": target.metadata.get("run_id", run.run_id)} if run else {}
        )
        if run is not None and card is not None:
            with contextlib.suppress(SwarmError):
                stored = stored_status(Home.open(self._home, exclusive=False), run.run_id)
                result = stored["complete"] and stored["complete"]["result"]
                found = stored if result and result["digests"] == card.digests else found
        serving = {"headline": f"serving  {target.what}", "doing": "serving", "outlook": [target.what]}
        return found | serving | {"served": {"is_chat": target.prompt_format.is_chat}}

    def open_original(self) -> OpenedModel:
        """The model before training, which is prompted like the trained one. Raises SwarmError."""
        target = self._target
        run = self._target.run
        if source := self._base or target.original:
            with open_model(Path(source), device=self._device, say=print_stderr) as original:
                return replace(target, model=original.model)
        if run is None or run.model.lora is None:
            raise ConfigError("the original of this model is not known", why="it was not trained from one on the hub")
        found = from_home(self._home, run_id=run.run_id, say=print_stderr)
        held = found.initial_part((0, run.fragments))
        initial = replace(found, held=held, states=list(held.states.values()))
        return replace(target, model=open_weights(initial, device=self._device, say=print_stderr).model)
